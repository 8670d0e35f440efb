//! Fetches a pool, and tells its creator what it protects against.

use pflex_admin::{mdm_read, pool::Protection};
use pflex_proto::pb::PoolRow;

use crate::{
    base::error::Failure,
    connection::{
        lists::{expect_one, list_named},
        session::{Freshness, Session},
    },
};

pub(crate) async fn fetch_pool(session: &Session, what: &str, name: &str) -> Result<PoolRow, Failure> {
    let fresh = Freshness::Linearizable;
    expect_one(mdm_read!(session, what, fresh, Admin.list_pools(list_named(fresh, name)))?.pools, "pool", name)
}

/// Says what a coded pool survives, and whether it can heal.
pub(crate) async fn report_protection(session: &Session, name: &str) -> Result<(), Failure> {
    let row = fetch_pool(session, &format!("show pool {name}"), name).await?;
    if let Some(Protection { scheme, healing }) = Protection::of(&row) {
        eprintln!("pool {name} {scheme}");
        match healing {
            Ok(text) => eprintln!("pool {name} {text}"),
            Err(text) => eprintln!("warning: pool {name} {text}"),
        }
    }
    Ok(())
}
