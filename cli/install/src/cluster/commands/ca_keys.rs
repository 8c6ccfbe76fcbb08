//! Asks adopted hosts for their copies of the CA's private key, and plans their deletion.

use cli_common::output::with_causes;
use cli_protocol::cluster::{
    adoption::{FileId, Record},
    requests,
};
use cli_ssh::finding::Finding;
use futures_util::future::join_all;

use crate::cluster::{
    planning::{
        adoption::ca_keys,
        layout::Layout,
        step::Step,
        target::{PerHost, Target},
    },
    remote::Remote,
};

/// Returns the step that deletes the copies beside the files in each host's `record`. `kept` is the file with
/// the key on this machine.
pub(super) async fn plan(
    remote: &impl Remote,
    layout: &Layout,
    record: impl Fn(&Target) -> Record,
    kept: Option<FileId>,
    findings: &mut Vec<Finding>,
) -> Option<Step> {
    let find = async |target: &Target| {
        let Record { ca_key, ca_files: mut beside, .. } = record(target);
        beside.extend(ca_key);
        if beside.is_empty() {
            return Ok(Vec::new());
        }
        target.request(remote, requests::FindCaKeys { beside, ca: layout.trusted().pem.clone() }).await
    };

    let mut copies = PerHost::new();
    for (target, found) in layout.targets.iter().zip(join_all(layout.targets.iter().map(&find)).await) {
        match found {
            Ok(found) => drop(copies.insert(target.id, found)),
            Err(error) => {
                let why = with_causes(&error);
                let text =
                    format!("it cannot be searched for the CA's key ({why}): run `cli cluster up` again");
                findings.push(Finding::warning("rights", &target.host.name, text));
            }
        }
    }
    let deleted = ca_keys::deletable(layout, &copies, kept, findings);
    (!deleted.is_empty()).then_some(Step::DeleteCaKeys(deleted))
}
