//! Notices that another program, such as a firewall or a VPN, has changed where the host lets packets go.

use anyhow::Result;
use futures::FutureExt;
use host::network::links::Monitor;
use host::network::nft::NftProgram;
use tokio::sync::mpsc;

use crate::node::TestedNode;

pub struct HostChanges {
    /// Its monitor stops when it is dropped.
    _nft: NftProgram,
    tables: mpsc::Receiver<()>,
    routing_rules: Monitor,
}

impl HostChanges {
    pub fn start(node: &TestedNode) -> Result<Self> {
        // CNI plugins and kube-proxy change `nat` with every pod.
        let nft = NftProgram::new(node.context.tasks.clone());
        let tables = nft.monitor_where(Box::new(|table| !table.starts_with("skiff") && table != "nat"))?;
        Ok(Self { _nft: nft, tables, routing_rules: Monitor::of_routing_rules()? })
    }

    /// Whether anything has changed since the last call.
    pub fn take(&mut self) -> bool {
        let has_table_changed = self.tables.try_recv().is_ok();
        has_table_changed | matches!(self.routing_rules.changed().now_or_never(), Some(Ok(())))
    }
}
