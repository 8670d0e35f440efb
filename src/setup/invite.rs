//! `pflex setup invite`: one string with which other hosts join.

use std::time::Duration;

use pflex_admin::Admin;
use pflex_common::net::TlsContext;
use pflex_proto::pb::InviteRequest;

use super::block_on;
use crate::{
    args::{
        options::Options,
        target::{Target, TopTarget},
    },
    base::{
        error::Failure,
        trace::Trace,
        units::{format_duration, parse_duration},
    },
    connection::session::{DEFAULT_TIMEOUT, Session},
    output::{self, Document, Format, Record},
};

#[derive(clap::Args, Debug)]
pub(crate) struct InviteArgs {
    /// How many hosts may join with it.
    #[arg(long, value_name = "COUNT", default_value_t = 2)]
    hosts: u32,
    /// How long it is valid, like 30m or 2d.
    #[arg(long, value_parser = parse_duration, value_name = "TIME", default_value = "1h")]
    ttl: Duration,
    /// The protection domain of their servers [default: the only domain].
    #[arg(long)]
    domain: Option<String>,
    /// Their fault set, such as their rack [default: none; each fails independently].
    #[arg(long)]
    fault_set: Option<String>,
    #[command(flatten)]
    target: Target,
}

pub(super) fn run(args: InviteArgs, options: &Options, top: TopTarget, trace: Trace) -> Result<(), Failure> {
    let InviteArgs { hosts, ttl, domain, fault_set, target } = args;
    let tls = TlsContext::plaintext();
    let members = top.merge(target).members(&tls)?;
    let request = InviteRequest {
        request: None,
        hosts,
        domain: domain.unwrap_or_default(),
        fault_set: fault_set.unwrap_or_default(),
        valid_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
    };
    let reply = block_on(async {
        let session = Session::for_members(members, options.timeout.unwrap_or(DEFAULT_TIMEOUT), trace, &tls);
        session.change("create an invitation", Admin::invite_hosts, request).await
    })?;
    let invitation = format!("{}@{}", reply.token, reply.mdm.join(","));
    let row = Record::new(&invitation).column("id", "ID", reply.id).column("invitation", "INVITATION", &invitation);
    output::print(&Document::One(row), options.output.unwrap_or(Format::Name))?;
    let hosts = if hosts == 1 { "1 host".to_owned() } else { format!("{hosts} hosts") };
    let ttl = format_duration(ttl);
    eprintln!("this admits {hosts} within {ttl}: run `pflex setup join --device DISK` there, and paste it");
    eprintln!("it gives full control of the cluster; `pflex cluster join-token delete {}` revokes it", reply.id);
    Ok(())
}
