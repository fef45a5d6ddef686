//! Sets of logical CPUs, in the kernel's list format: `0-3,8`.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use small_code::CollectBTree;

/// The highest CPU number that Linux supports.
const MAX_CPU: u32 = 8191;

/// A set of logical CPUs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct CpuSet(BTreeSet<u32>);

/// Text that is not a CPU list.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a list of CPUs such as 0-1,4")]
pub struct InvalidCpuList(String);

impl CpuSet {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// In ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = u32> {
        self.0.iter().copied()
    }

    pub(crate) fn contains(&self, cpu: u32) -> bool {
        self.0.contains(&cpu)
    }

    pub(crate) fn insert(&mut self, cpu: u32) {
        self.0.insert(cpu);
    }

    pub(crate) fn is_disjoint(&self, other: &Self) -> bool {
        self.0.is_disjoint(&other.0)
    }

    pub(crate) fn is_subset(&self, other: &Self) -> bool {
        self.0.is_subset(&other.0)
    }

    pub(crate) fn union(&self, other: &Self) -> Self {
        self.iter().chain(other.iter()).collect()
    }

    pub(crate) fn intersection(&self, other: &Self) -> Self {
        self.iter().filter(|cpu| other.0.contains(cpu)).collect()
    }

    pub(crate) fn difference(&self, other: &Self) -> Self {
        self.iter().filter(|cpu| !other.0.contains(cpu)).collect()
    }
}

impl FromIterator<u32> for CpuSet {
    fn from_iter<I: IntoIterator<Item = u32>>(cpus: I) -> Self {
        Self(cpus.into_iter().collect_btree())
    }
}

impl FromStr for CpuSet {
    type Err = InvalidCpuList;

    fn from_str(list: &str) -> Result<Self, InvalidCpuList> {
        let invalid = || InvalidCpuList(list.to_owned());
        let mut cpus = BTreeSet::new();
        if list.trim().is_empty() {
            return Ok(Self(cpus));
        }

        for range in list.split(',').map(str::trim) {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let first: u32 = first.parse().map_err(|_| invalid())?;
            let last: u32 = last.parse().map_err(|_| invalid())?;
            if first > last || last > MAX_CPU {
                return Err(invalid());
            }
            cpus.extend(first..=last);
        }
        Ok(Self(cpus))
    }
}

impl fmt::Display for CpuSet {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut cpus = self.iter().peekable();
        let mut separator = "";
        while let Some(first) = cpus.next() {
            let mut last = first;
            while let Some(next) = cpus.next_if_eq(&(last + 1)) {
                last = next;
            }

            write!(out, "{separator}{first}")?;
            if last > first {
                write!(out, "-{last}")?;
            }
            separator = ",";
        }
        Ok(())
    }
}

impl TryFrom<String> for CpuSet {
    type Error = InvalidCpuList;

    fn try_from(list: String) -> Result<Self, InvalidCpuList> {
        list.parse()
    }
}

impl From<CpuSet> for String {
    fn from(cpus: CpuSet) -> Self {
        cpus.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_written_as_the_kernel_writes_them() {
        for (list, written) in [("", ""), ("3\n", "3"), ("7, 0-2,2,4,5", "0-2,4-5,7")] {
            assert_eq!(list.parse::<CpuSet>().expect(list).to_string(), written);
        }
        for list in ["3-1", "1,", "a", "-1", "0-8192", "1.3"] {
            list.parse::<CpuSet>().expect_err(list);
        }
    }
}
