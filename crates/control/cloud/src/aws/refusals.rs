//! What EC2 has refused, so that a retry does not ask for the same again. It is kept in memory: after a restart, each
//! refusal costs one more attempt.

use std::collections::VecDeque;

/// Of each kind. The oldest are forgotten.
const MAX_ENTRIES: usize = 1024;

/// The idempotency tokens of CreateVolume. If a volume fails after that call, EC2 refuses its token for about 12 hours.
#[derive(Default)]
pub(super) struct ClientTokens {
    /// The names of volumes, each with the number of its current token.
    numbers: VecDeque<(String, u32)>,
}

impl ClientTokens {
    /// The first token is the name itself, so a controller that restarts finds the volume that it was creating.
    pub fn current(&self, volume: &str) -> String {
        match self.numbers.iter().find(|(name, _)| name == volume) {
            Some((_, number)) => format!("{volume}-{number}"),
            None => volume.to_owned(),
        }
    }

    pub fn advance(&mut self, volume: &str) {
        match self.numbers.iter_mut().find(|(name, _)| name == volume) {
            Some((_, number)) => *number = number.saturating_add(1),
            None => push_bounded(&mut self.numbers, (volume.to_owned(), 2)),
        }
    }
}

/// Device names that EC2 called "already in use". An instance's description leaves some out, such as those of its AMI.
#[derive(Default)]
pub(super) struct RefusedDevices {
    /// Instance IDs, each with one name.
    entries: VecDeque<(String, String)>,
}

impl RefusedDevices {
    pub fn add(&mut self, instance: &str, device: &str) {
        push_bounded(&mut self.entries, (instance.to_owned(), device.to_owned()));
    }

    pub fn of(&self, instance: &str) -> Vec<String> {
        self.entries.iter().filter(|(id, _)| id == instance).map(|(_, device)| device.clone()).collect()
    }

    pub fn forget(&mut self, instance: &str) {
        self.entries.retain(|(id, _)| id != instance);
    }
}

fn push_bounded<T>(entries: &mut VecDeque<T>, entry: T) {
    if entries.len() == MAX_ENTRIES {
        entries.pop_front();
    }
    entries.push_back(entry);
}
