//! Connects by SMC-R, which uses RDMA if both ends can and TCP otherwise; see `cfs.net.smc`.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream};
use std::num::NonZeroU32;
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use rustix::net::{AddressFamily, Protocol, SocketFlags, SocketType, socket_with};

use super::stream::poll;

const IPPROTO_SMC: Protocol = Protocol::from_raw(NonZeroU32::new(256).unwrap());

/// The equivalent of `TcpStream::connect_timeout`. The socket is non-blocking.
pub fn connect(address: &SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(family, SocketType::STREAM, flags, Some(IPPROTO_SMC))?;
    let socket = TcpStream::from(socket);
    match rustix::net::connect(&socket, address) {
        Ok(()) | Err(Errno::INPROGRESS) => {}
        Err(error) => return Err(error.into()),
    }
    let began = Instant::now();
    while let Some(left) = timeout.checked_sub(began.elapsed()) {
        let mut waiting = [PollFd::new(&socket, PollFlags::OUT)];
        poll(&mut waiting, left)?;
        if !waiting[0].revents().is_empty() {
            return socket.take_error()?.map_or(Ok(socket), Err);
        }
    }
    // Closing waits for the kernel's negotiation, which can take seconds.
    thread::Builder::new().name("cfs-close".into()).spawn(move || drop(socket))?;
    Err(ErrorKind::TimedOut.into())
}
