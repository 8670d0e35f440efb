//! Chooses the one console that sends on each channel. Pure.
//!
//! The choice is not replicated, because it is also needed without a quorum. Two senders only repeat a message.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use pflex_proto::pb::AlertClaim;

/// A sender that has not called for this long is replaced. Consoles call every 2 s.
const TERM: Duration = Duration::from_secs(10);
/// How long a sender that another MDM chose has to call first.
const PRECEDENCE: Duration = Duration::from_secs(5);
/// Further consoles get no channel.
const MAX_CONSOLES: usize = 64;

#[derive(Default)]
pub(in crate::api) struct Senders(BTreeMap<String, Channel>);

#[derive(Default)]
struct Channel {
    sender: String,
    consoles: BTreeMap<String, Candidate>,
}

#[derive(Clone, Copy)]
struct Candidate {
    first_call: Instant,
    last_call: Instant,
    is_impaired: bool,
}

impl Senders {
    /// Returns whether `console` sends on the claimed channel.
    pub(super) fn claim(&mut self, console: &str, claim: &AlertClaim, now: Instant) -> bool {
        let Channel { sender, consoles } = self.0.entry(claim.channel.clone()).or_default();
        // The caller stays, or one that is slower than a term would wait for precedence for ever.
        consoles.retain(|name, it| name == console || now.saturating_duration_since(it.last_call) < TERM);
        if consoles.len() >= MAX_CONSOLES && !consoles.contains_key(console) {
            return false;
        }
        let first_call = consoles.get(console).map_or(now, |it| it.first_call);
        consoles.insert(console.to_owned(), Candidate { first_call, last_call: now, is_impaired: claim.is_impaired });
        let is_entitled = claim.is_sending || now.saturating_duration_since(first_call) >= PRECEDENCE;
        if is_entitled && !consoles.contains_key(sender.as_str()) {
            console.clone_into(sender);
        }
        // A sender yields only in its own call, or it would retry a message that its successor sends too.
        if sender == console
            && claim.is_impaired
            && let Some((sound, _)) =
                consoles.iter().filter(|(_, it)| !it.is_impaired).max_by_key(|(_, it)| it.last_call)
        {
            sound.clone_into(sender);
        }
        sender == console
    }

    /// Returns each channel and console for which the console has lately claimed to be impaired.
    pub(super) fn impaired(&self, now: Instant) -> Vec<(&str, &str)> {
        let all = self.0.iter().flat_map(|(name, channel)| channel.consoles.iter().map(move |console| (name, console)));
        let impaired = all.filter(|(_, (_, it))| it.is_impaired && now.saturating_duration_since(it.last_call) < TERM);
        impaired.map(|(channel, (console, _))| (channel.as_str(), console.as_str())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each call is its second, its console, and `s` if that is sending or `i` if it is impaired. Returns the consoles
    /// that were told to send, and `-` for the other calls.
    fn replies(calls: &[(u64, &str, &str)]) -> String {
        let mut senders = Senders::default();
        let start = Instant::now();
        let reply = |&(second, console, flags): &(u64, &str, &str)| {
            let is_sending = flags.contains('s');
            let is_impaired = flags.contains('i');
            let claim = AlertClaim { channel: "webhook".into(), is_sending, is_impaired };
            let sends = senders.claim(console, &claim, start + Duration::from_secs(second));
            if sends { console.to_owned() } else { "-".to_owned() }
        };
        calls.iter().map(reply).collect()
    }

    #[test]
    fn a_sender_outlasts_the_leader_and_is_replaced_when_it_is_silent() {
        assert_eq!(replies(&[(0, "b", ""), (1, "a", "s"), (6, "b", ""), (10, "b", ""), (11, "b", "")]), "-a--b");
        assert_eq!(replies(&[(0, "b", ""), (4, "b", ""), (5, "b", ""), (6, "a", "s")]), "--b-");
        assert_eq!(replies(&[(0, "a", ""), (20, "a", "")]), "-a");
    }

    #[test]
    fn an_impaired_sender_yields_only_to_a_sound_console() {
        let calls = [(0, "a", "si"), (1, "b", "i"), (2, "a", "si"), (3, "c", ""), (4, "a", "si"), (5, "a", "")];
        assert_eq!(replies(&[&calls[..], &[(6, "c", "")]].concat()), "a-a---c");
    }

    #[test]
    fn no_console_takes_over_from_a_sender_whose_retry_succeeds_before_its_next_call() {
        assert_eq!(replies(&[(0, "a", "si"), (1, "b", ""), (2, "a", "s"), (3, "b", "")]), "a-a-");
    }
}
