//! Large writes of one client, on the engine's own threads.
//!
//! `intake` receives them from the kernel. A `Writer` stores a segment on the nodes that Python has
//! chosen. It builds, encodes and sends it stripe by stripe, so that the bytes stay in the CPU cache
//! and no fragment exists in memory. Nothing is retried: Python sends the missing fragments.
#![forbid(unsafe_code)]

pub mod intake;
mod parity;
pub mod segment;

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::failpoint;
use crate::net::nodes::{Node, Nodes};
use crate::net::put::{ALPN, DECLINED, Header, STORED};
use crate::net::stream::Stream;
use crate::net::trust::Trust;
use parity::{LANE_BYTES, Row};
use segment::Segment;

/// The bytes of each fragment that are encoded and sent at once.
const STRIPE_BYTES: usize = 128 << 10;
/// The time for a connection, or without progress. A silent node delays the fallback this long.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// The node and the encoded `PutFragment` of one fragment.
pub type Destination = (Arc<Node>, Vec<u8>);

pub struct Writer {
    pub nodes: Nodes,
}

impl Writer {
    pub fn new(trust: Arc<Trust>) -> Self {
        Self { nodes: Nodes::new(trust, ALPN) }
    }

    /// Store a segment as `data` fragments and their parity. Each `Ok` is a durable fragment.
    pub fn store(&self, segment: &Segment, data: u8, to: &[Destination]) -> Vec<io::Result<()>> {
        failpoint::SEND.pass();
        let began = Instant::now();
        let deadline = || Instant::now() + STEP_TIMEOUT;
        // A slow link also pauses for longer, and more has been sent that would be lost.
        let idle_limit = || STEP_TIMEOUT.max(began.elapsed());
        let length = segment.length.div_ceil(data.into());
        let mut streams: Vec<_> = to.iter().map(|to| self.begin(to, length, deadline())).collect();
        encode(segment, data, to.len() as u8, |index, stripe| {
            let Ok(stream) = &mut streams[index] else { return };
            stream.set_idle_limit(idle_limit());
            if let Err(error) = stream.send(&[stripe], deadline()) {
                streams[index] = Err(error);
            }
        });
        let deadline = deadline();
        let finish = |(stream, (node, _)): (io::Result<Stream>, &Destination)| {
            let stored = stream.and_then(|stream| self.reply(node, stream, deadline));
            let stored = stored.map_err(|error| node.fail(&error))?;
            stored.then_some(()).ok_or_else(|| io::Error::other("a node declined a fragment"))
        };
        streams.into_iter().zip(to).map(finish).collect()
    }

    fn begin(&self, to: &Destination, length: usize, deadline: Instant) -> io::Result<Stream> {
        let (node, message) = to;
        let header = Header::new(message.len(), length).ok_or(ErrorKind::InvalidInput)?;
        let mut stream = node.reuse().map_or_else(|| self.nodes.connect(node, deadline), Ok)?;
        stream.queue(&[&header.encode(), message])?;
        Ok(stream)
    }

    fn reply(&self, node: &Node, mut stream: Stream, deadline: Instant) -> io::Result<bool> {
        let mut status = [0];
        stream.receive(&mut status, deadline)?;
        if !matches!(status, [STORED | DECLINED]) {
            return Err(ErrorKind::InvalidData.into());
        }
        self.nodes.release(node, stream);
        Ok(status == [STORED])
    }
}

/// Pass each stripe of `total` fragments to `send`. With one data fragment, all are copies.
fn encode(segment: &Segment, data: u8, total: u8, mut send: impl FnMut(usize, &[u8])) {
    let length = segment.length.div_ceil(data.into());
    let rows: Vec<_> = (data..total).map(|index| Row::new(index, data)).collect();
    let mut parity = vec![0; STRIPE_BYTES.min(length.next_multiple_of(LANE_BYTES))];
    let mut stripes = vec![parity.clone(); data.into()];
    for at in (0..length).step_by(STRIPE_BYTES) {
        let count = STRIPE_BYTES.min(length - at);
        for (index, stripe) in stripes.iter_mut().enumerate() {
            segment.read(index * length + at, &mut stripe[..count]);
            send(index, &stripe[..count]);
        }
        for (index, row) in (stripes.len()..).zip(&rows) {
            if let [only] = &stripes[..] {
                send(index, &only[..count]);
            } else {
                row.compute(&stripes, &mut parity[..count.next_multiple_of(LANE_BYTES)]);
                send(index, &parity[..count]);
            }
        }
    }
}
