//! parking_lot's locks, of two kinds: those under which nothing may block, and one under which files may be accessed.

use std::ops::{Deref, DerefMut};

use crate::hand_off::{HELD_LOCKS, hand_off};

/// The guard of a lock under which nothing may block.
pub struct Counted<G>(G);

/// The guard of a [`Mutex`].
pub type MutexGuard<'a, T> = Counted<parking_lot::MutexGuard<'a, T>>;
/// The shared guard of an [`RwLock`].
pub type RwLockReadGuard<'a, T> = Counted<parking_lot::RwLockReadGuard<'a, T>>;
/// The guard of an [`IoMutex`].
pub type IoMutexGuard<'a, T> = parking_lot::MutexGuard<'a, T>;

impl<G> Counted<G> {
    fn new(guard: G) -> Self {
        if cfg!(debug_assertions) {
            HELD_LOCKS.set(HELD_LOCKS.get() + 1);
        }
        Self(guard)
    }
}

impl<G> Drop for Counted<G> {
    fn drop(&mut self) {
        if cfg!(debug_assertions) {
            HELD_LOCKS.set(HELD_LOCKS.get() - 1);
        }
    }
}

impl<G: Deref> Deref for Counted<G> {
    type Target = G::Target;

    fn deref(&self) -> &G::Target {
        &self.0
    }
}

impl<G: DerefMut> DerefMut for Counted<G> {
    fn deref_mut(&mut self) -> &mut G::Target {
        &mut self.0
    }
}

/// A mutex for data in memory. Test builds panic if a call that can block is made under it.
#[derive(Debug, Default)]
pub struct Mutex<T>(parking_lot::Mutex<T>);

impl<T> Mutex<T> {
    /// An unlocked mutex.
    pub const fn new(value: T) -> Self {
        Self(parking_lot::Mutex::new(value))
    }

    /// Waits for the lock.
    pub fn lock(&self) -> MutexGuard<'_, T> {
        Counted::new(self.0.lock())
    }

    /// The value, of which the caller is the only user.
    pub fn get_mut(&mut self) -> &mut T {
        self.0.get_mut()
    }

    /// Consumes the mutex.
    pub fn into_inner(self) -> T {
        self.0.into_inner()
    }
}

/// A read-write lock with the rule of [`Mutex`].
#[derive(Debug, Default)]
pub struct RwLock<T>(parking_lot::RwLock<T>);

impl<T> RwLock<T> {
    /// An unlocked lock.
    pub const fn new(value: T) -> Self {
        Self(parking_lot::RwLock::new(value))
    }

    /// Waits for shared access.
    pub fn read(&self) -> RwLockReadGuard<'_, T> {
        Counted::new(self.0.read())
    }

    /// Waits for exclusive access.
    pub fn write(&self) -> Counted<parking_lot::RwLockWriteGuard<'_, T>> {
        Counted::new(self.0.write())
    }

    /// The value, of which the caller is the only user.
    pub fn get_mut(&mut self) -> &mut T {
        self.0.get_mut()
    }
}

/// A mutex that orders the accesses to a file, such as the writes of a checkpoint. A task that has to wait for it hands off
/// its worker, as if it were waiting for the disk itself.
#[derive(Debug, Default)]
pub struct IoMutex<T>(parking_lot::Mutex<T>);

impl<T> IoMutex<T> {
    /// An unlocked mutex.
    pub const fn new(value: T) -> Self {
        Self(parking_lot::Mutex::new(value))
    }

    /// Waits for the lock.
    pub fn lock(&self) -> IoMutexGuard<'_, T> {
        debug_assert!(HELD_LOCKS.get() == 0, "a lock is held while waiting for an IoMutex, which can block");
        let mut guard = self.0.try_lock();
        if guard.is_none() {
            hand_off(&mut || guard = Some(self.0.lock()));
        }
        guard.expect("it was locked above")
    }
}
