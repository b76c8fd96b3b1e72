//! A cache of where fragments lie in the node's log files.
//!
//! Python owns the fragment index. It answers each miss, and invalidates the segments that a commit
//! deletes or rewrites. A read that races with a deletion returns zeroes, which fail the client's
//! authentication.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};

use crate::events::Events;
use crate::failpoint::limit;
use crate::net::protocol::{Request, SegmentId};

/// This many entries fit a hash table of 13 MiB.
const LOCATIONS_MAX: usize = 200_000;
const OPEN_FILES_MAX: usize = 64;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
struct Location {
    /// The index as requested. A node holds one fragment of a segment, except during a move.
    index: u16,
    log_file: Arc<Path>,
    at: u64,
    length: u32,
}

/// A connection thread's question to Python. Dropping it answers that the fragment is absent.
pub struct Lookup {
    pub segment: SegmentId,
    pub index: u16,
    reply: mpsc::Sender<Option<Location>>,
}

impl Lookup {
    pub fn absent(&self) {
        let _ = self.reply.send(None);
    }
}

#[derive(Default)]
struct Cache {
    by_segment: HashMap<SegmentId, Location>,
    log_files: HashSet<Arc<Path>>,
}

pub struct Locations {
    pub lookups: Events<Lookup>,
    cache: RwLock<Cache>,
    files: Mutex<HashMap<Arc<Path>, Arc<File>>>,
}

impl Locations {
    pub fn new() -> io::Result<Self> {
        Ok(Self { lookups: Events::new()?, cache: RwLock::default(), files: Mutex::default() })
    }

    /// Answer a lookup with the position of the fragment's payload.
    pub fn found(&self, lookup: &Lookup, log_file: &Path, at: u64, length: u32) {
        let mut cache = self.cache.write();
        if cache.by_segment.len() + cache.log_files.len() >= limit(LOCATIONS_MAX, 3) {
            *cache = Cache::default();
        }
        let log_file = cache.log_files.get(log_file).cloned().unwrap_or_else(|| log_file.into());
        cache.log_files.insert(log_file.clone());
        let location = Location { index: lookup.index, log_file, at, length };
        cache.by_segment.insert(lookup.segment, location.clone());
        let _ = lookup.reply.send(Some(location)); // the connection may have stopped waiting
    }

    pub fn invalidate(&self, segment: &SegmentId) {
        self.cache.write().by_segment.remove(segment);
    }

    /// Close the log files, so that removed ones are freed. Reads reopen them.
    ///
    /// Freeing a file waits for its disk, so neither the caller nor the lock may wait for it.
    pub fn close_files(&self) {
        let files = std::mem::take(&mut *self.files.lock());
        if !files.is_empty() {
            let _ = thread::Builder::new().name("cfs-close".into()).spawn(move || drop(files));
        }
    }

    pub fn read(&self, request: &Request, out: &mut [u8]) -> io::Result<()> {
        let location = self.locate(request).ok_or(ErrorKind::NotFound)?;
        let offset = u64::from(request.offset);
        if offset + out.len() as u64 > u64::from(location.length) {
            return Err(ErrorKind::InvalidInput.into());
        }
        self.open(&location.log_file)?.read_exact_at(out, location.at + offset)
    }

    fn locate(&self, request: &Request) -> Option<Location> {
        let Request { segment, index, .. } = *request;
        let cached = self.cache.read().by_segment.get(&segment).cloned();
        cached.filter(|location| location.index == index).or_else(|| {
            let (reply, answer) = mpsc::channel();
            self.lookups.post(Lookup { segment, index, reply });
            answer.recv_timeout(LOOKUP_TIMEOUT).ok()?
        })
    }

    fn open(&self, log_file: &Arc<Path>) -> io::Result<Arc<File>> {
        if let Some(file) = self.files.lock().get(log_file) {
            return Ok(file.clone());
        }
        let file = Arc::new(File::open(log_file)?);
        if self.files.lock().len() >= limit(OPEN_FILES_MAX, 1) {
            self.close_files();
        }
        self.files.lock().insert(log_file.clone(), file.clone());
        Ok(file)
    }
}
