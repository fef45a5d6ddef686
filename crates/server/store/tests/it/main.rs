//! Black-box tests of the stores: on a failing simulated disk, on a real disk, and on real etcd members.

mod contract;
mod damage;
mod etcd;
mod faults;
mod held_disk;
mod kill;
mod ledger;
mod limits;
mod model;
mod packed;
mod power;
mod repair;
mod secrets;
mod shortened;
mod support;
