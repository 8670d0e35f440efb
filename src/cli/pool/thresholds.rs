//! `pflex pool set-thresholds`: the fill levels at which a pool is reported as filling up or nearly full.

use pflex_admin::Admin;
use pflex_proto::pb::SetPoolThresholdsRequest;

use crate::{base::error::Failure, connection::session::Session};

#[derive(clap::Args, Debug)]
pub(in crate::cli) struct Args {
    /// Report the pool as filling up at this level; `default` follows the setting pool.filling_percent.
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent, required_unless_present = "nearly_full")]
    filling: Option<u32>,
    /// Degrade the cluster's health at this level; `default` follows the setting pool.nearly_full_percent.
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    nearly_full: Option<u32>,
}

pub(super) async fn run(session: &Session, pool: &str, args: Args) -> Result<(), Failure> {
    let request = SetPoolThresholdsRequest {
        request: None,
        pool: pool.to_owned(),
        filling_percent: args.filling,
        nearly_full_percent: args.nearly_full,
    };
    let what = format!("set the capacity thresholds of pool {pool}");
    session.change(&what, Admin::set_pool_thresholds, request).await.map(drop)
}

/// The API uses 0 for the cluster's setting.
fn parse_percent(text: &str) -> Result<u32, &'static str> {
    if text == "default" {
        return Ok(0);
    }
    let percent = text.strip_suffix('%').unwrap_or(text).parse().ok();
    percent.filter(|percent| (1..=100).contains(percent)).ok_or("give a percentage from 1 to 100, or `default`")
}
