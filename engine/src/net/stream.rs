//! A mutually authenticated TLS 1.3 connection whose calls block until a deadline.
//!
//! With `set_idle_limit`, a call goes on beyond its deadline for as long as bytes move.
//! After any error the stream's position is unknown, and it must be dropped.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, ErrorKind, IoSlice, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use rustix::net::sockopt::set_socket_linger;
use rustls::{ClientConnection, Connection, ServerConnection};

use super::smc;
use super::trust::{Policy, Side, Trust, refused};
use crate::failpoint::limit;
use crate::send_queue::unacknowledged;

/// rustls reads 4 KiB at a time, which would cost a system call each.
const RECEIVE_BUFFER_BYTES: usize = 64 << 10;
/// How long a connection may be used after the peer's certificate has expired.
const VERIFY_INTERVAL: Duration = Duration::from_secs(1);

/// The longest idle limit, and that of a server, whose clients may be behind any link.
const IDLE_LIMIT_MAX: Duration = Duration::from_secs(15);
/// How often a waiting stream checks whether its send queue shrinks.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// How long the name server may take if the name was resolved before; see `cfs.net.resolver`.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(100);
const NAMES_MAX: usize = 4096;

/// The last addresses of each host name and port.
static RESOLVED: Mutex<BTreeMap<(String, u16), Vec<SocketAddr>>> = Mutex::new(BTreeMap::new());

/// A node's address, and the URI that its certificate must carry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    pub host: String,
    pub port: u16,
    pub uri: String,
}

pub struct Stream {
    socket: BufReader<TcpStream>,
    tls: Connection,
    trust: Arc<Trust>,
    verified: Option<(Arc<Policy>, Instant)>,
    peer: String,
    /// Nothing was received since the last `send`, so a read would most likely find no data.
    awaits_peer: bool,
    idle_limit: Duration,
    /// When bytes were last received, accepted by the kernel or acknowledged by the peer.
    moved_at: Instant,
    /// The size of the send queue at the last check, unless bytes were added since.
    queued: Option<i32>,
}

impl Stream {
    /// Connect to a node. The error is `Unsupported` if the node does not speak `alpn`.
    pub fn connect(
        trust: &Arc<Trust>,
        endpoint: &Endpoint,
        alpn: Option<&[u8]>,
        deadline: Instant,
    ) -> io::Result<Self> {
        let stream = Self::offer(trust, endpoint, alpn, deadline)?;
        if stream.tls.alpn_protocol() != alpn {
            return Err(io::Error::new(ErrorKind::Unsupported, "the node runs without the engine"));
        }
        Ok(stream)
    }

    /// Connect to a node, whose RPC server answers if the node does not speak `alpn`.
    pub fn offer(
        trust: &Arc<Trust>,
        endpoint: &Endpoint,
        alpn: Option<&[u8]>,
        deadline: Instant,
    ) -> io::Result<Self> {
        let socket = dial(endpoint, trust.rdma, deadline)?;
        let mut config = trust.policy().client.clone();
        config.alpn_protocols.extend(alpn.map(<[u8]>::to_vec));
        let tls = ClientConnection::new(Arc::new(config), socket.peer_addr()?.ip().into());
        let stream =
            Self::handshake(trust, socket, tls.map_err(io::Error::other)?.into(), deadline)?;
        if stream.peer != endpoint.uri {
            return Err(refused(format!("it names {}", stream.peer)));
        }
        Ok(stream)
    }

    /// Authenticate an incoming connection. The caller checks the role in `peer`.
    pub fn accept(
        trust: &Arc<Trust>,
        socket: TcpStream,
        alpns: &[&[u8]],
        deadline: Instant,
    ) -> io::Result<Self> {
        let mut config = trust.policy().server.clone();
        config.alpn_protocols.extend(alpns.iter().map(|alpn| alpn.to_vec()));
        let tls = ServerConnection::new(Arc::new(config)).map_err(io::Error::other)?;
        let mut stream = Self::handshake(trust, socket, tls.into(), deadline)?;
        stream.set_idle_limit(IDLE_LIMIT_MAX);
        Ok(stream)
    }

    /// Let no call time out within this time after the last progress.
    pub fn set_idle_limit(&mut self, idle_limit: Duration) {
        self.idle_limit = idle_limit.min(IDLE_LIMIT_MAX);
    }

    /// The peer's member URI, `cfs://<cluster>/<role>/<name>`.
    pub fn peer(&self) -> &str {
        &self.peer
    }

    /// The peer's certificate, in DER.
    pub fn certificate(&self) -> Option<&[u8]> {
        Some(self.tls.peer_certificates()?.first()?)
    }

    /// Return whether input has already left the socket. If not, the caller polls for it.
    pub fn has_input(&mut self) -> bool {
        self.awaits_peer = false;
        !self.socket.buffer().is_empty() || !self.tls.wants_read()
    }

    pub fn speaks(&self, alpn: &[u8]) -> bool {
        self.tls.alpn_protocol() == Some(alpn)
    }

    /// Fail if the peer's certificate is no longer acceptable. Call this for every request.
    pub fn verify(&mut self) -> io::Result<()> {
        let policy = self.trust.policy();
        let current = |(used, at): &(Arc<Policy>, Instant)| {
            Arc::ptr_eq(used, &policy) && at.elapsed() < VERIFY_INTERVAL
        };
        if self.verified.as_ref().is_some_and(current) {
            return Ok(());
        }
        let side = match self.tls {
            Connection::Client(_) => Side::Server,
            Connection::Server(_) => Side::Client,
        };
        let certificate = self.tls.peer_certificates().and_then(<[_]>::first);
        self.peer = policy.verifier.member(certificate.ok_or_else(|| refused("missing"))?, side)?;
        self.verified = Some((policy, Instant::now()));
        Ok(())
    }

    /// Send all parts, in as few TLS records as possible.
    pub fn send(&mut self, parts: &[&[u8]], deadline: Instant) -> io::Result<()> {
        self.queue(parts)?;
        self.awaits_peer = true;
        self.flush(deadline)
    }

    /// Encrypt parts that go out with the next `send`.
    pub fn queue(&mut self, parts: &[&[u8]]) -> io::Result<()> {
        let slices: Vec<_> = parts.iter().map(|part| IoSlice::new(part)).collect();
        let accepted = self.tls.writer().write_vectored(&slices)?;
        if accepted != parts.iter().map(|part| part.len()).sum::<usize>() {
            return Err(ErrorKind::WriteZero.into());
        }
        Ok(())
    }

    /// Append exactly `count` bytes to `out`, whose spare capacity need not be zeroed first.
    pub fn append(&mut self, out: &mut Vec<u8>, count: usize, deadline: Instant) -> io::Result<()> {
        let end = out.len() + count;
        while out.len() < end {
            let mut reader = self.tls.reader();
            match reader.fill_buf() {
                Ok([]) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(plain) => {
                    let count = plain.len().min(end - out.len());
                    out.extend_from_slice(&plain[..count]);
                    reader.consume(count);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.pull(deadline)?,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Fill `out` completely.
    pub fn receive(&mut self, mut out: &mut [u8], deadline: Instant) -> io::Result<()> {
        while !out.is_empty() {
            match self.tls.reader().read(out) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(count) => out = &mut out[count..],
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.pull(deadline)?,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn handshake(
        trust: &Arc<Trust>,
        socket: TcpStream,
        mut tls: Connection,
        deadline: Instant,
    ) -> io::Result<Self> {
        socket.set_nodelay(true)?;
        socket.set_nonblocking(true)?;
        tls.set_buffer_limit(None); // `send` flushes before it returns
        let socket = BufReader::with_capacity(RECEIVE_BUFFER_BYTES, socket);
        let mut stream = Self {
            socket,
            tls,
            trust: trust.clone(),
            verified: None,
            peer: String::new(),
            awaits_peer: false,
            idle_limit: Duration::ZERO,
            moved_at: Instant::now(),
            queued: None,
        };
        stream.flush(deadline)?;
        while stream.tls.is_handshaking() {
            stream.pull(deadline)?;
            stream.flush(deadline)?;
        }
        stream.verify()?;
        Ok(stream)
    }

    fn flush(&mut self, deadline: Instant) -> io::Result<()> {
        while self.tls.wants_write() {
            match self.tls.write_tls(self.socket.get_mut()) {
                Ok(_) => (self.moved_at, self.queued) = (Instant::now(), None),
                Err(error) => self.wait_after(error, PollFlags::OUT, deadline)?,
            }
        }
        Ok(())
    }

    /// Decrypt more of the input, or wait until there is some.
    fn pull(&mut self, deadline: Instant) -> io::Result<()> {
        if std::mem::take(&mut self.awaits_peer) && self.socket.buffer().is_empty() {
            let timeout = deadline.saturating_duration_since(Instant::now());
            poll(&mut [PollFd::new(self, PollFlags::IN)], timeout.min(SAMPLE_INTERVAL))?;
        }
        match self.tls.read_tls(&mut self.socket) {
            Ok(0) => Err(ErrorKind::UnexpectedEof.into()),
            Ok(_) => {
                self.moved_at = Instant::now();
                self.tls.process_new_packets().map(drop).map_err(io::Error::other)
            }
            Err(error) => self.wait_after(error, PollFlags::IN, deadline),
        }
    }

    fn wait_after(
        &mut self,
        error: io::Error,
        ready: PollFlags,
        deadline: Instant,
    ) -> io::Result<()> {
        if error.kind() != ErrorKind::WouldBlock {
            return Err(error);
        }
        let is_sending = !self.idle_limit.is_zero() && self.sample_send_queue();
        let Ok(left) = time_left(deadline.max(self.moved_at + self.idle_limit)) else {
            // Python sends the data again, so the kernel must not deliver its copy.
            let _ = set_socket_linger(self.socket.get_ref(), is_sending.then_some(Duration::ZERO));
            return Err(ErrorKind::TimedOut.into());
        };
        let timeout = if is_sending { left.min(SAMPLE_INTERVAL) } else { left };
        poll(&mut [PollFd::new(self, ready)], timeout)
    }

    /// Count a shrinking send queue as progress. Return whether it may still hold bytes.
    fn sample_send_queue(&mut self) -> bool {
        if self.queued != Some(0) && self.moved_at.elapsed() >= SAMPLE_INTERVAL {
            let before = self.queued.replace(unacknowledged(self.socket.get_ref()).unwrap_or(0));
            if self.queued < before {
                self.moved_at = Instant::now();
            }
        }
        self.queued != Some(0)
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.get_ref().as_fd()
    }
}

/// Wait until a descriptor is ready, the timeout passes or a signal arrives.
pub fn poll(descriptors: &mut [PollFd<'_>], timeout: Duration) -> io::Result<()> {
    let timeout = Timespec::try_from(timeout).map_err(io::Error::other)?;
    match rustix::event::poll(descriptors, Some(&timeout)) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn time_left(deadline: Instant) -> io::Result<Duration> {
    deadline.checked_duration_since(Instant::now()).ok_or_else(|| ErrorKind::TimedOut.into())
}

/// Try a host's addresses in order, leaving half of the time for those that follow.
fn dial(endpoint: &Endpoint, rdma: bool, deadline: Instant) -> io::Result<TcpStream> {
    let connect = if rdma { smc::connect } else { TcpStream::connect_timeout };
    let mut failure = ErrorKind::AddrNotAvailable.into();
    for address in resolve(endpoint, deadline)? {
        match connect(&address, time_left(deadline)? / 2) {
            Ok(socket) => return Ok(socket),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Resolve a host name in another thread, because getaddrinfo(3) has no timeout.
fn resolve(endpoint: &Endpoint, deadline: Instant) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = endpoint.host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(address, endpoint.port)]);
    }
    let (sender, receiver) = mpsc::channel();
    let name = (endpoint.host.clone(), endpoint.port);
    let known = RESOLVED.lock().get(&name).cloned();
    let timeout = if known.is_some() { LOOKUP_TIMEOUT } else { time_left(deadline)? };
    thread::Builder::new()
        .name("cfs-resolve".into())
        .spawn(move || drop(sender.send(look_up(name))))?;
    let answer = receiver.recv_timeout(timeout).unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
    answer.or_else(|error| known.ok_or(error))
}

fn look_up(name: (String, u16)) -> io::Result<Vec<SocketAddr>> {
    let addresses: Vec<_> = name.to_socket_addrs()?.collect();
    let mut resolved = RESOLVED.lock();
    if resolved.len() >= limit(NAMES_MAX, 1) {
        resolved.clear();
    }
    resolved.insert(name, addresses.clone());
    Ok(addresses)
}
