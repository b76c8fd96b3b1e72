//! Leader/followers at one descriptor, in which a follower wakes only if there is input.
//!
//! The leader leaves its token here before it does anything that may block, and tries to take it
//! back afterwards. A lone stream of requests is thus served by one thread without any wakeup, and
//! no request waits for an earlier one.
#![forbid(unsafe_code)]

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;

use parking_lot::{Mutex, MutexGuard};
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};

/// Followers occupy threads of the pool, so they are few and leave soon.
const FOLLOWERS_MAX: usize = 8;
const TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };

struct State<T> {
    token: Option<T>,
    followers: usize,
}

pub struct Standby<T> {
    input: OwnedFd,
    epoll: OwnedFd,
    state: Mutex<State<T>>,
}

impl<T> Standby<T> {
    pub fn new(input: OwnedFd) -> io::Result<Self> {
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        epoll::add(&epoll, &input, EventData::new_u64(0), EventFlags::ONESHOT)?;
        Ok(Self { input, epoll, state: Mutex::new(State { token: None, followers: 0 }) })
    }

    /// Leave the token. Returns false if the caller must start a follower, because there is none.
    pub fn leave(&self, token: T) -> bool {
        let mut state = self.state.lock();
        state.token = Some(token);
        let followed = state.followers > 0;
        drop(state); // the follower may run at once
        self.watch(EventFlags::IN);
        followed
    }

    /// Take the token, unless another thread has it.
    pub fn take(&self) -> Option<T> {
        let token = self.state.lock().token.take()?;
        self.watch(EventFlags::empty());
        Some(token)
    }

    /// Wait for input that no leader reads, and take the token. `None` if not needed.
    pub fn follow(&self) -> Option<T> {
        let mut state = self.state.lock();
        while state.followers < FOLLOWERS_MAX {
            state.followers += 1;
            let has_input = MutexGuard::unlocked(&mut state, || {
                let mut events = [MaybeUninit::uninit()];
                epoll::wait(&self.epoll, &mut events, Some(&TIMEOUT))
                    .is_ok_and(|(ready, _)| !ready.is_empty())
            });
            state.followers -= 1;
            if state.token.is_some() || !has_input {
                return state.token.take();
            }
        }
        None
    }

    /// If this fails, a follower takes the token at its timeout.
    fn watch(&self, events: EventFlags) {
        let events = events | EventFlags::ONESHOT;
        let _ = epoll::modify(&self.epoll, &self.input, EventData::new_u64(0), events);
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;
    use crate::events::Signal;

    #[test]
    fn exactly_one_thread_gets_the_token() {
        let input = Signal::new().unwrap();
        let standby = Standby::new(input.as_fd().try_clone_to_owned().unwrap()).unwrap();
        assert!(!standby.leave(1));
        assert_eq!((standby.take(), standby.take(), standby.follow()), (Some(1), None, None));
        standby.leave(2);
        std::thread::scope(|scope| {
            let followers = [(); 2 * FOLLOWERS_MAX].map(|()| scope.spawn(|| standby.follow()));
            input.set();
            let tokens = followers.into_iter().filter_map(|thread| thread.join().unwrap());
            assert_eq!(Vec::from_iter(tokens), [2]);
        });
    }
}
