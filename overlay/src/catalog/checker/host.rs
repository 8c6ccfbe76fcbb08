//! Turns one host's responses into verdicts, and decides which of its containers need a check of their own.
//! This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use overlay_api::containers::BootId;
use overlay_api::dns::ZONE;
use overlay_types::{Family, Subnet};

use crate::catalog::table::{Claim, Digest, Origin, Table, Verdict};

/// How many of the containers that the digest does not confirm are checked again in each round.
const RECHECKS_PER_ROUND: usize = 32;

/// The name and the address family of a query.
pub(crate) type Question = (String, Family);

/// The outcome of one query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Response {
    Addresses(Vec<IpAddr>),
    /// The host is up, but only its kernel responds, or its overlayd has replied with an error.
    Inconclusive,
    TimedOut,
}

impl Response {
    pub(super) fn is_answer(&self) -> bool {
        matches!(self, Self::Addresses(_))
    }
}

pub(crate) fn digest_question() -> Question {
    (format!("{}.{ZONE}", Digest::NAME), Family::V6)
}

/// Returns the question for the digest of one container.
pub(crate) fn container_question(claim: &Claim) -> Question {
    let id = claim.key.rsplit('/').next().unwrap_or_default();
    (format!("{id}.{}.{ZONE}", Digest::NAME), Family::V6)
}

/// Returns the questions for a container's new addresses, if its host denies the old ones and the store
/// cannot tell.
pub(crate) fn address_questions(claim: &Claim, table: &Table) -> Option<[Question; 2]> {
    if !table.is_refused(claim) || !table.depends_on_checks(claim.host) {
        return None;
    }

    let id = claim.key.rsplit('/').next()?;
    Some(Family::ALL.map(|family| (format!("{id}.{ZONE}"), family)))
}

/// Records the responses to [`address_questions`], and returns whether the table has changed.
pub(crate) fn record_addresses(claim: &Claim, responses: &[Response], table: &mut Table) -> bool {
    let mut all = Vec::new();
    for response in responses {
        let Response::Addresses(addresses) = response else { return false };
        all.extend(addresses);
    }
    table.relocate(claim, &all)
}

/// The state of the checks of one host. The methods that take the table mutably return whether they changed
/// it.
#[derive(Debug)]
pub(crate) struct HostChecks {
    host: Subnet,
    round: u64,
    /// The host's latest digest, or `None` if its last response had none.
    digest: Option<Digest>,
    /// The version of the table in which `digest` confirmed all of the host's containers, if it did.
    confirmed_version: Option<u64>,
    /// The host's claims, each with its last individual check.
    claims: BTreeMap<Arc<Claim>, Option<LastCheck>>,
    /// The claims that the latest digest did not confirm.
    in_doubt: Vec<Arc<Claim>>,
    /// Whether the host has answered every round since it told its boot ID.
    is_boot_known: bool,
}

#[derive(Debug, Clone, Copy)]
struct LastCheck {
    round: u64,
    /// The sum of the claim's bucket in that round.
    bucket: Option<u64>,
}

impl HostChecks {
    pub(crate) fn new(host: Subnet) -> Self {
        Self {
            host,
            round: 0,
            digest: None,
            confirmed_version: None,
            claims: BTreeMap::new(),
            in_doubt: Vec::new(),
            is_boot_known: false,
        }
    }

    /// Returns a question that can replace [`digest_question`], and has a much shorter response.
    pub(crate) fn summary_question(&self) -> Option<Question> {
        self.digest.as_ref()?;
        Some((format!("{}.{ZONE}", Digest::SUMMARY_NAME), Family::V6))
    }

    /// Returns the response to [`digest_question`] that follows from the one to [`Self::summary_question`],
    /// if any does.
    pub(crate) fn expand_summary(&self, response: Response) -> Option<Response> {
        let Response::Addresses(summary) = &response else { return Some(response) };

        let unchanged = self.digest.as_ref().filter(|digest| *summary == [digest.summary()])?;
        Some(Response::Addresses(unchanged.to_addresses()))
    }

    /// Returns whether the last round has confirmed all of the host's records, and the store would report a
    /// change.
    pub(crate) fn is_settled(&self, table: &Table) -> bool {
        self.confirmed_version == Some(table.version()) && !table.depends_on_checks(self.host)
    }

    /// Starts a round with the response to [`digest_question`].
    pub(crate) fn record_digest(&mut self, response: &Response, table: &mut Table) -> bool {
        self.round += 1;
        self.is_boot_known &= response.is_answer();

        let digest = if let Response::Addresses(all) = response { Digest::from_addresses(all) } else { None };
        if digest == self.digest && self.confirmed_version == Some(table.version()) {
            return false;
        }
        self.digest = digest;
        self.in_doubt.clear();
        // An inconclusive response preserves what is known. After a gap, the host may have rebooted, so only
        // its overlayd can confirm its containers.
        let mut has_changed = *response == Response::TimedOut && table.set_answering(self.host, false);
        let claims: Vec<Arc<Claim>> = table.claims_of(self.host).cloned().collect();
        let expected = table.expected_digest(self.host);
        let mut before = std::mem::take(&mut self.claims);
        for claim in claims {
            let mut last_check = before.remove(&claim).flatten();
            if self.bucket_of(&claim) == Some(expected.bucket_of(claim.fingerprint)) {
                has_changed |= table.set_verdict(&claim, Some(Verdict::Confirmed));
                last_check = None;
            } else if response.is_answer() {
                self.in_doubt.push(Arc::clone(&claim));
            } else if *response == Response::Inconclusive && is_backed_by_store(&claim, table) {
                has_changed |= table.set_verdict(&claim, Some(Verdict::Confirmed));
            } else if *response == Response::TimedOut || table.verdict(&claim).is_none() {
                has_changed |= set_unknown(&claim, table);
                last_check = None;
            }
            self.claims.insert(claim, last_check);
        }
        for removed in before.keys() {
            table.set_verdict(removed, None);
        }
        has_changed |= response.is_answer() && self.mark_as_answering(table);
        self.confirmed_version = (self.digest.is_some() && self.in_doubt.is_empty()).then(|| table.version());
        has_changed
    }

    /// Returns the question for the host's boot ID, if the host has answered in this round and may have
    /// another one.
    pub(crate) fn boot_question(&self, table: &Table) -> Option<Question> {
        let is_certain = table.versions().get(&self.host)?.is_verified
            && self.is_boot_known
            && self.in_doubt.is_empty()
            && !table.has_rebooted(self.host);
        if self.digest.is_none() || is_certain {
            return None;
        }
        Some((format!("{}.{ZONE}", BootId::NAME), Family::V6))
    }

    pub(crate) fn record_boot(&mut self, response: &Response, table: &mut Table) -> bool {
        let Response::Addresses(addresses) = response else { return false };
        let [IpAddr::V6(id)] = addresses[..] else { return false };

        self.is_boot_known = true;
        table.verify_boot(self.host, BootId(id.to_bits()))
    }

    /// Returns the claims to check individually in this round, most urgent first: those that clients have
    /// `queried`, those whose verdict is missing or outdated, and some of the others in turn.
    pub(crate) fn due(&self, queried: &BTreeSet<Arc<Claim>>, table: &Table) -> Vec<Arc<Claim>> {
        let mut due = Vec::new();
        let mut others = Vec::new();
        for claim in &self.in_doubt {
            let is_urgent = queried.contains(claim) || table.verdict(claim) == Some(Verdict::Unknown);
            match self.claims[claim].filter(|last| !is_urgent && last.bucket == self.bucket_of(claim)) {
                Some(last) => others.push((last.round, claim)),
                None => due.push(Arc::clone(claim)),
            }
        }
        due.sort_by_key(|claim| !queried.contains(claim));
        others.sort_by_key(|(round, _)| *round);
        due.extend(others.into_iter().take(RECHECKS_PER_ROUND).map(|(_, claim)| Arc::clone(claim)));
        due
    }

    /// Records the response to [`container_question`].
    pub(crate) fn record_container(
        &mut self,
        claim: &Arc<Claim>,
        response: &Response,
        table: &mut Table,
    ) -> bool {
        match response {
            Response::Addresses(addresses) => {
                let check = LastCheck { round: self.round, bucket: self.bucket_of(claim) };
                self.claims.insert(Arc::clone(claim), Some(check));
                let condition = Digest::from_addresses(addresses)
                    .and_then(|digest| digest.condition_of(claim.fingerprint));
                let has_new_condition =
                    condition.is_some_and(|condition| table.set_condition(claim, condition));
                let verdict = match condition {
                    Some(_) => Verdict::Confirmed,
                    None if *addresses == Digest::UNLISTED => Verdict::Unlisted,
                    None => Verdict::Denied,
                };
                let has_new_verdict = table.set_verdict(claim, Some(verdict));
                self.mark_as_answering(table) || has_new_verdict || has_new_condition
            }
            // One lost check changes nothing while the host answers others.
            Response::TimedOut | Response::Inconclusive => {
                table.verdict(claim).is_none() && set_unknown(claim, table)
            }
        }
    }

    /// Removes the host's verdicts, because they will no longer be kept up to date.
    pub(crate) fn clear_verdicts(&self, table: &mut Table) {
        for claim in self.claims.keys() {
            table.set_verdict(claim, None);
        }
    }

    /// Records that the host responds. After a gap, that waits until each of its containers has a verdict,
    /// because the records from before a reboot would otherwise be used in the meantime.
    fn mark_as_answering(&self, table: &mut Table) -> bool {
        let is_premature = table.is_answering(self.host) == Some(false)
            && self.in_doubt.iter().any(|claim| self.claims[claim].is_none());
        !is_premature && table.set_answering(self.host, true)
    }

    fn bucket_of(&self, claim: &Claim) -> Option<u64> {
        self.digest.as_ref().map(|digest| digest.bucket_of(claim.fingerprint))
    }
}

/// Returns whether the store has the claim's record, and no check has cast doubt on it. The record then
/// stands in for the response of an overlayd that stopped or hung before its first check.
fn is_backed_by_store(claim: &Claim, table: &Table) -> bool {
    table.origin() == Origin::Store
        && !table.is_stale(claim)
        && !table.has_rebooted(claim.host)
        && table.is_answering(claim.host) != Some(false)
        && !table.is_refused(claim)
}

/// Records a check without a result. An earlier denial remains valid.
fn set_unknown(claim: &Arc<Claim>, table: &mut Table) -> bool {
    !table.is_refused(claim) && table.set_verdict(claim, Some(Verdict::Unknown))
}
