//! `pflex pool create`.

use clap::ValueEnum;
use pflex_admin::{
    Admin,
    pool::{Scheme, parse_compression, scheme_message},
};
use pflex_proto::pb::{Compression, CreatePoolRequest, WritePolicy};

use super::{parse_power_of_two, warn_of_min_in_sync};
use crate::{
    base::error::{Exit, Failure},
    cli::{help::name_completion::NameKind, shared::existing::Differences},
    connection::session::Session,
    steps::pool::report_protection,
};

const DEFAULT_COPIES: u32 = 2;

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    pub(super) name: String,
    /// The protection domain whose servers provide the capacity [default: the only one].
    #[arg(long, add = NameKind::Domains.candidates())]
    domain: Option<String>,
    /// Number of copies of the data [default: 2].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=3))]
    copies: Option<u32>,
    /// Store K data and M parity shards instead of copies, and survive M failures: 2+1, 2+2, 4+1, 4+2 or 8+2.
    #[arg(long, value_name = "K+M")]
    erasure: Option<Scheme>,
    /// Compress the sealed data of an erasure-coded pool: none, lz4 or zstd [default: none].
    #[arg(long, value_name = "METHOD", value_parser = parse_compression)]
    compression: Option<Compression>,
    /// Writes wait while fewer replicas are in sync; 2 is recommended for 3 copies [default: 1, or M with --erasure].
    #[arg(long, value_name = "REPLICAS", value_parser = clap::value_parser!(u32).range(1..))]
    min_in_sync: Option<u32>,
    /// Number of placement groups, a power of two, which stays fixed [default: grows with the pool].
    #[arg(long, value_parser = parse_power_of_two)]
    pgs: Option<u32>,
    /// When a write is acknowledged.
    #[arg(long, value_enum, default_value_t = Policy::Sync)]
    write_policy: Policy,
    /// Succeed if the pool already exists, unless it has another erasure scheme.
    #[arg(long)]
    if_not_exists: bool,
}

/// When a write is acknowledged.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Policy {
    /// Acknowledge a write when every in-sync replica has it on disk.
    Sync,
    /// Acknowledge a write when every in-sync replica has it in memory; a flush makes it durable.
    Writeback,
}

pub(super) async fn run(session: &Session, args: Args) -> Result<(), Failure> {
    let what = format!("create pool {}", args.name);
    let Args { copies, compression, min_in_sync, pgs, write_policy, if_not_exists, .. } = args;
    let domain = args.domain.clone();
    let request = request(args, &what)?;

    let pool = session.change(&what, Admin::create_pool, request).await?;

    if if_not_exists {
        let policy = |is_writeback| if is_writeback { "writeback" } else { "sync" };
        let is_writeback = pool.write_policy() == WritePolicy::Writeback;
        Differences::of_domain(session, pool.domain_id, domain.as_deref())
            .await
            .of("copies", pool.copies, copies)
            .of("min-in-sync", pool.min_in_sync.max(1), min_in_sync)
            .of("pgs", pool.pg_count, pgs)
            .of("compression", pool.compression().label(), compression.map(|it| it.label()))
            .of("write-policy", policy(is_writeback), Some(policy(write_policy == Policy::Writeback)))
            .warn(&format!("pool {}", pool.name));
    }

    if pool.erasure.is_some() {
        report_protection(session, &pool.name).await?;
    }
    warn_of_min_in_sync(&pool);
    Ok(())
}

fn request(args: Args, what: &str) -> Result<CreatePoolRequest, Failure> {
    let Args { name, domain, copies, erasure, compression, min_in_sync, pgs, write_policy, if_not_exists } = args;
    let usage = |why: &str, remedy: &str| Err(Failure::new(Exit::Usage, format!("{what}: {why}")).remedy(remedy));
    let compression = compression.unwrap_or_default();
    // In a request for a coded pool, 0 leaves the value to the scheme.
    let (copies, default_minimum) = match (erasure, copies) {
        (Some(_), Some(_)) => return usage("a pool has either copies or an erasure scheme", "omit --copies"),
        (Some(_), None) => (0, 0),
        (None, _) if compression != Compression::None => {
            return usage("only an erasure-coded pool can be compressed", "add --erasure, or omit --compression");
        }
        (None, copies) => (copies.unwrap_or(DEFAULT_COPIES), 1),
    };
    let write_policy = match write_policy {
        Policy::Sync => WritePolicy::Sync,
        Policy::Writeback => WritePolicy::Writeback,
    };
    Ok(CreatePoolRequest {
        request: None,
        name,
        domain: domain.unwrap_or_default(),
        copies,
        min_in_sync: min_in_sync.unwrap_or(default_minimum),
        pg_count: pgs.unwrap_or(0),
        write_policy: write_policy.into(),
        if_not_exists,
        erasure: erasure.map(scheme_message),
        compression: compression.into(),
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    fn parse(flags: &str) -> Result<CreatePoolRequest, String> {
        let line = Line::try_parse_from(["create", "ec"].into_iter().chain(flags.split_whitespace()));
        request(line.map_err(|error| error.to_string())?.args, "create pool ec").map_err(|error| error.to_string())
    }

    #[test]
    fn the_scheme_decides_the_copies_and_their_minimum() {
        let replicated = parse("--compression none").unwrap();
        assert_eq!((replicated.copies, replicated.min_in_sync, replicated.erasure), (2, 1, None));
        let coded = parse("--erasure 4+2 --compression zstd").unwrap();
        assert_eq!((coded.copies, coded.min_in_sync, coded.compression()), (0, 0, Compression::Zstd));
        assert_eq!(coded.erasure.unwrap().to_string(), "4+2");
    }

    #[test]
    fn bad_flags_are_refused_with_the_remedy() {
        for (flags, remedy) in [
            ("--erasure 3+1", "use 2+1, 2+2, 4+1, 4+2 or 8+2"),
            ("--erasure 4+2 --copies 3", "omit --copies"),
            ("--compression lz4", "add --erasure"),
            ("--erasure 4+2 --compression gzip", "use none, lz4 or zstd"),
        ] {
            assert!(parse(flags).unwrap_err().contains(remedy), "{flags}");
        }
    }
}
