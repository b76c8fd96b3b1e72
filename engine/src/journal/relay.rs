//! A metadata node's end of a journal link, with one thread per connection.
//!
//! The thread answers the records that the store takes. All other frames pass through a local
//! socket to and from Python's RPC server, which first gets the peer's certificate.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags};

use super::link::{ALPN, HEADER_BYTES, Header, JOURNAL_METHOD, REPLY, REQUEST};
use super::store::Store;
use crate::net::stream::{Stream, poll};
use crate::net::trust::Trust;

const IO_TIMEOUT: Duration = Duration::from_secs(5);
/// Python closes a silent connection before this.
const POLL_TIMEOUT: Duration = Duration::from_secs(60);

/// Serve an accepted socket from its TLS handshake on, until either side closes.
pub fn run(
    store: &Store,
    trust: &Arc<Trust>,
    socket: TcpStream,
    mut python: UnixStream,
) -> io::Result<()> {
    let deadline = || Instant::now() + IO_TIMEOUT;
    let mut stream = Stream::accept(trust, socket, &[ALPN], deadline())?;
    python.set_write_timeout(Some(IO_TIMEOUT))?;
    python.set_read_timeout(Some(IO_TIMEOUT))?;
    let certificate = stream.certificate().ok_or(ErrorKind::PermissionDenied)?;
    python.write_all(&[&(certificate.len() as u32).to_be_bytes(), certificate].concat())?;
    let mut frame = Vec::new();
    loop {
        let is_buffered = stream.has_input();
        let mut ends = [PollFd::new(&stream, PollFlags::IN), PollFd::new(&python, PollFlags::IN)];
        poll(&mut ends, if is_buffered { Duration::ZERO } else { POLL_TIMEOUT })?;
        let [from_peer, from_python] = ends.map(|end| !end.revents().is_empty());
        if from_python {
            read_frame(&mut frame, |out| python.read_exact(out))?;
            stream.send(&[&frame], deadline())?;
        } else if from_peer || is_buffered {
            let header = read_frame(&mut frame, |out| stream.receive(out, deadline()))?;
            stream.verify()?;
            let is_record = (header.kind, header.method) == (REQUEST, JOURNAL_METHOD);
            match is_record.then(|| store.store(stream.peer(), &frame[HEADER_BYTES..])).flatten() {
                Some(reply) => {
                    let head =
                        Header { kind: REPLY, method: 0, message_bytes: reply.len(), ..header };
                    stream.send(&[&head.encode(), &reply], deadline())?;
                }
                None => python.write_all(&frame)?,
            }
        }
    }
}

fn read_frame(
    frame: &mut Vec<u8>,
    mut read: impl FnMut(&mut [u8]) -> io::Result<()>,
) -> io::Result<Header> {
    let mut bytes = [0; HEADER_BYTES];
    read(&mut bytes)?;
    let header = Header::decode(&bytes).ok_or(ErrorKind::InvalidData)?;
    frame.resize(HEADER_BYTES + header.message_bytes, 0);
    frame[..HEADER_BYTES].copy_from_slice(&bytes);
    read(&mut frame[HEADER_BYTES..])?;
    Ok(header)
}
