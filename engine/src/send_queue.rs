//! Measures the send queue of a TCP socket, which shows whether a slow link still delivers.

use std::ffi::c_int;
use std::net::TcpStream;

use rustix::ioctl::{Getter, Opcode, ioctl};

const SIOCOUTQ: Opcode = 0x5411;

/// Return the number of bytes that the peer has not acknowledged, if the kernel tells.
#[allow(unsafe_code)]
pub fn unacknowledged(socket: &TcpStream) -> Option<c_int> {
    // SAFETY: SIOCOUTQ writes one int, and nothing else (tcp(7)).
    unsafe { ioctl(socket, Getter::<SIOCOUTQ, c_int>::new()) }.ok()
}
