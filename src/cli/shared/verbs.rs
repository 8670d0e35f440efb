//! Generic `list`, `show`, `rename` and `delete` verbs for named objects such as domains, pools, servers and clients.
//! Each [`ObjectKind`] defines how its rows are fetched, printed and removed.

use pflex_admin::Admin;
use pflex_proto::pb::{DeleteRequest, EntityKind, ListRequest, RenameKind, RenameObjectRequest};

use super::{label_selector::ListArgs, view::ViewArgs};
use crate::{
    base::error::Failure,
    cli::env::CommandEnv,
    connection::{
        lists::{expect_one, list_all, list_named},
        session::{Freshness, Session},
    },
    output::{Document, Record},
    steps::change::run_confirmed,
    terminal::confirm::ConfirmArgs,
};

/// A kind of cluster object, such as pool or server, that has the generic list, show, rename and delete commands.
pub(crate) trait ObjectKind {
    /// The kind under which the MDM stores the labels of these objects.
    const ENTITY: EntityKind;
    /// What command-line messages call this kind of cluster object, like "pool".
    const NOUN: &'static str;
    /// The plural that command-line messages use for this kind of cluster object, like "pools".
    const PLURAL: &'static str;
    /// The `pflex` subcommand that manages this kind of cluster object, like `fault-set`.
    const COMMAND: &'static str;
    /// The command-line verb that removes this kind of cluster object, and its past participle.
    const REMOVE: (&'static str, &'static str) = ("delete", "deleted");
    /// Appended to the confirmation prompt to say what is removed together with the object.
    const REMOVED_WITH: &'static str = "";

    /// Fetches the requested objects as output rows. `what` names the operation in errors.
    async fn records(session: &Session, what: &str, request: ListRequest) -> Result<Vec<Record>, Failure>;

    /// Adds the fields of a cluster object that its `show` command prints but `list` does not.
    async fn add_details(_: &Session, _: &str, _: Freshness, record: Record) -> Result<Record, Failure> {
        Ok(record)
    }

    async fn remove(session: &Session, what: &str, request: DeleteRequest) -> Result<(), Failure>;
}

/// Runs `pflex KIND list` for one kind of cluster object, such as pools.
pub(crate) async fn list<K: ObjectKind>(env: &CommandEnv, session: &Session, view: &ListArgs) -> Result<(), Failure> {
    let what = format!("list {}", K::PLURAL);
    let fetch = async || K::records(session, &what, list_all(view.freshness())).await;
    view.show(env, session, (K::ENTITY, K::PLURAL), fetch).await
}

/// Runs `pflex KIND show` for one cluster object, such as a pool.
pub(crate) async fn show<K: ObjectKind>(
    env: &CommandEnv,
    session: &Session,
    name: &str,
    view: &ViewArgs,
) -> Result<(), Failure> {
    view.show(env, async || fetch_document::<K>(session, name, view.freshness()).await).await
}

/// Prints a cluster object, such as a pool, after a command has changed it.
pub(crate) async fn print<K: ObjectKind>(env: &CommandEnv, session: &Session, name: &str) -> Result<(), Failure> {
    env.print(&fetch_document::<K>(session, name, Freshness::Linearizable).await?)
}

/// Runs `pflex KIND rename` for one cluster object, such as a pool.
pub(crate) async fn rename<K: ObjectKind>(
    env: &CommandEnv,
    session: &Session,
    kind: RenameKind,
    name: &str,
    new_name: &str,
) -> Result<(), Failure> {
    let what = format!("rename {} {name}", K::NOUN);
    let name = name.to_owned();
    let new_name = new_name.to_owned();
    let request = RenameObjectRequest { request: None, kind: kind.into(), name, new_name: new_name.clone() };
    session.change(&what, Admin::rename, request).await?;
    print::<K>(env, session, &new_name).await
}

/// `remove` or `delete`. Fails before asking for confirmation if the object does not exist.
pub(crate) async fn remove<K: ObjectKind>(session: &Session, name: &str, args: ConfirmArgs) -> Result<(), Failure> {
    let (verb, done) = K::REMOVE;
    let object = format!("{} {name}", K::NOUN);
    let what = format!("{verb} {object}");
    let found = K::records(session, &what, list_named(Freshness::Linearizable, name)).await?;
    expect_one(found, K::COMMAND, name)?;
    let request = DeleteRequest { request: None, name: name.to_owned() };
    let remove = async |session: &Session| K::remove(session, &what, request).await;
    if run_confirmed(session, args, &format!("remove {object}{}", K::REMOVED_WITH), name, remove).await?.is_some() {
        eprintln!("{object} is {done}");
    }
    Ok(())
}

async fn fetch_document<K: ObjectKind>(
    session: &Session,
    name: &str,
    freshness: Freshness,
) -> Result<Document, Failure> {
    let what = format!("show {} {name}", K::NOUN);
    let records = K::records(session, &what, list_named(freshness, name)).await?;
    let record = expect_one(records, K::COMMAND, name)?;
    // The user may have given an id as `name`; use the object's real name.
    let name = record.name.clone();
    Ok(Document::One(K::add_details(session, &name, freshness, record).await?))
}
