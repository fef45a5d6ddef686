//! A limit with a smaller one for each user, for what is held as long as a client likes. Nothing waits for it.

use std::collections::BTreeMap;
use std::sync::Arc;

use offload::{Mutex, MutexGuard};

use super::tenant::Tenant;

#[derive(Debug)]
pub struct Quota {
    max_total: usize,
    max_per_user: usize,
    usage: Mutex<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    total: usize,
    by_user: BTreeMap<u64, usize>,
}

/// A part of a quota, released on drop.
#[derive(Debug)]
pub struct Claim {
    quota: Arc<Quota>,
    tenant: Tenant,
    amount: usize,
}

impl Quota {
    pub fn new(max_total: usize, max_per_user: usize) -> Arc<Quota> {
        Arc::new(Quota { max_total, max_per_user, usage: Mutex::default() })
    }

    fn lock(&self) -> MutexGuard<'_, Usage> {
        self.usage.lock()
    }

    /// An empty claim.
    pub fn account(self: &Arc<Self>, tenant: Tenant) -> Claim {
        Claim { quota: self.clone(), tenant, amount: 0 }
    }

    pub fn claim(self: &Arc<Self>, tenant: Tenant, amount: usize) -> Option<Claim> {
        let mut claim = self.account(tenant);
        claim.grow(amount).then_some(claim)
    }
}

impl Claim {
    /// Adds to the claim, unless that exceeds a limit. Nodes and components have only the limit for one user.
    pub fn grow(&mut self, amount: usize) -> bool {
        let mut usage = self.quota.lock();
        let own = usage.by_user.get(&self.tenant.id).map_or(amount, |held| held + amount);
        let fits = self.tenant.is_system || usage.total + amount <= self.quota.max_total;
        if !fits || own > self.quota.max_per_user {
            return false;
        }

        if amount > 0 {
            usage.by_user.insert(self.tenant.id, own);
            usage.total += amount;
            self.amount += amount;
        }
        true
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if self.amount == 0 {
            return;
        }

        let mut usage = self.quota.lock();
        usage.total -= self.amount;
        let left = usage.by_user.remove(&self.tenant.id).map_or(0, |held| held - self.amount);
        if left > 0 {
            usage.by_user.insert(self.tenant.id, left);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_cannot_take_all_and_users_cannot_keep_out_the_system() {
        let quota = Quota::new(10, 6);
        let claim = |id, is_system, amount| quota.claim(Tenant { id, is_system }, amount);
        let mut first = claim(1, false, 5).expect("within both limits");
        assert!(first.grow(1) && !first.grow(1) && claim(1, false, 1).is_none());
        let second = claim(2, false, 4).expect("another user");
        assert!(claim(3, false, 1).is_none());
        assert!(claim(4, true, 6).is_some() && claim(4, true, 7).is_none());
        drop((first, second));
        let usage = quota.lock();
        assert_eq!((usage.total, usage.by_user.len()), (0, 0));
    }
}
