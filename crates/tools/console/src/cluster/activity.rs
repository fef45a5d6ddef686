//! What a session does. Shells and port forwards know nothing of the sessions that hold them.

use std::sync::Arc;

use super::forward::Forward;
use super::shell::Shell;

pub enum Activity {
    Shell(Arc<Shell>),
    Forward(Arc<Forward>),
}
