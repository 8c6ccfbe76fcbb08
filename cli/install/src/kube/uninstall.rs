//! `cli kube uninstall`: restores the flannel that `cli kube install` has replaced.

use anyhow::{Context as _, Result, ensure};

use super::session::Session;

impl Session<'_> {
    pub(super) async fn uninstall(&self) -> Result<()> {
        let (nodes, installed) = self.inspect().await?;
        let installed = installed.context("no DaemonSet runs Weft or flannel")?;

        let mut wanted = installed.current.clone();
        if wanted.record.images.is_empty() {
            ensure!(
                !wanted.runs_weft(installed.daemon_index),
                "`cli kube install` has not replaced flannel here, so there is nothing to restore. Apply \
                 flannel's manifest instead"
            );
        } else {
            ensure!(
                !installed.enforces_policies(&installed.current),
                "flannel would leave the rules of the NetworkPolicies in place, and new pods blocked: first \
                 run `cli kube install` with --no-network-policy"
            );
            wanted.undo(installed.daemon_index);
        }
        Box::pin(self.change(&installed, &wanted, &nodes, false)).await
    }
}
