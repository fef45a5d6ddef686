//! Only with a build script do features of build dependencies count.

fn main() {}
