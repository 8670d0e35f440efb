//! `pflex apply`: the last checks of a plan, its confirmation, and its execution.

use std::{collections::BTreeMap, path::Path};

use pflex_admin::{usage::PROBE_TIMEOUT, user::UserChange};
use pflex_proto::pb::{Access, Mapping, UserRole};

use super::{
    FileArgs, Planned,
    execute::Executor,
    model::Key,
    requests,
    schema::{Field, Kind, Op},
    secrets::Secrets,
    step::{Risk, Step},
};
use crate::{
    base::error::{Exit, Failure},
    cli::env::CommandEnv,
    terminal::confirm::{ConfirmArgs, confirm_local},
};

/// Long plans report their progress after every so many steps.
const PROGRESS_STEPS: usize = 500;

#[derive(clap::Args, Debug)]
#[command(after_help = "The whole file is checked first. If an apply is interrupted, run it again.\n\n\
                        Examples:\n  pflex apply -f cluster.toml\n  \
                        pflex apply -f cluster.toml --prune volume,mapping --dry-run")]
pub(crate) struct ApplyArgs {
    #[command(flatten)]
    pub(crate) file: FileArgs,
    /// Allow smaller volumes, fewer copies and shorter retentions. Data beyond a volume's new size is never discarded.
    #[arg(long)]
    shrink: bool,
    /// Also send the passwords, credentials and webhook URL of existing objects. This ends those users' logins.
    #[arg(long)]
    resend_secrets: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

pub(crate) async fn apply(args: ApplyArgs, env: &CommandEnv) -> Result<(), Failure> {
    let mut planned = Planned::new(&args.file, args.resend_secrets, env).await?;
    let ids = std::mem::take(&mut planned.cluster.ids);
    let console = planned.console.take();
    let Planned { session, file, steps, .. } = &planned;
    let mut executor = Executor { env, session, console, ids };
    let directory = args.file.file.parent().unwrap_or(Path::new(""));
    let mut problems = Vec::new();
    let mut ready = Vec::new();
    let mut risky = BTreeMap::new();
    for step in steps {
        match check(&planned, &executor, step, directory, args.shrink).await? {
            Ok((secrets, risk)) => {
                risky.extend(risk.map(|risk| (&step.key, risk)));
                ready.push(secrets);
            }
            Err((field, why)) => problems.push(file.problem(&step.key, field, why)),
        }
    }
    if !problems.is_empty() {
        return Err(args.file.refusal(Exit::Conflict, problems));
    }
    planned.print(env)?;
    if steps.is_empty() {
        return Ok(());
    }
    let confirm = ConfirmArgs { yes: args.confirm.yes || risky.is_empty(), ..args.confirm };
    if !confirm_local(confirm, &summary(steps.len(), &risky), "apply")? {
        return Ok(());
    }
    let stopped = |done: usize| {
        let total = steps.len();
        move |failure: Failure| {
            failure.add_remedy(Some(format!("{done} of {total} changes were made; apply the file again for the rest")))
        }
    };
    let settings = steps.iter().take_while(|step| step.key.kind == Kind::Setting).count();
    if settings > 0 {
        executor.settings(&steps[..settings]).await.map_err(stopped(0))?;
    }
    for (done, (step, secrets)) in steps.iter().zip(ready).enumerate().skip(settings) {
        let place = file.line(&step.key, None).map(|line| format!("see line {line}"));
        Box::pin(executor.run(step, secrets)).await.map_err(|failure| stopped(done)(failure.add_remedy(place)))?;
        if (done + 1).is_multiple_of(PROGRESS_STEPS) {
            eprintln!("{} of {} changes are made", done + 1, steps.len());
        }
    }
    eprintln!("{} is applied; changes made: {}", args.file.name(), steps.len());
    Ok(())
}

/// A step's secrets and risk, or the key and the reason for which it is refused.
type Verdict = Result<(Secrets, Option<Risk>), (Option<Field>, String)>;

/// Runs the checks that need this machine's files, the clients, or the MDM's view of snapshots.
async fn check(
    planned: &Planned,
    executor: &Executor<'_>,
    step: &Step,
    directory: &Path,
    may_shrink: bool,
) -> Result<Verdict, Failure> {
    let session = &planned.session;
    let what = format!("check {}", step.key);
    let mut risk = step.risk();
    let changed = step.shown().next().map(|spec| spec.field).filter(|_| step.op != Op::Create);
    let refuse = |why: String| Ok(Err((changed, why)));
    let needed = if step.needs_admin() { UserRole::Admin } else { UserRole::Operator };
    if planned.role < needed {
        let role = crate::cli::auth::user::role_name(needed.into());
        return Err(Failure::new(
            Exit::NotAllowed,
            format!("{} {}: this needs the {role} role", step.verb(), step.key),
        )
        .remedy("nothing was changed"));
    }
    if step.key.kind == Kind::Schedule && matches!(step.op, Op::Create | Op::Configure) {
        let request = requests::schedule(step, executor.reference(&step.key));
        match session.run(&what, async |admin| admin.plan_schedule(request).await).await {
            Ok(plan) if plan.preview.deleted_count > 0 => {
                eprintln!("warning: {} would lose {} of its snapshots", step.key, plan.preview.deleted_count);
                risk = Some(Risk::Shrinks);
            }
            Ok(_) => {}
            Err(failure) if matches!(failure.exit(), Exit::Usage | Exit::Conflict) => {
                return refuse(failure.to_string());
            }
            Err(failure) => return Err(failure),
        }
    }
    if risk == Some(Risk::Shrinks) && !may_shrink {
        return refuse(format!("{} needs --shrink", super::describe(step)));
    }
    if step.revokes()
        && let Some(why) = user_of_mapping(executor, step, &what).await?
    {
        return refuse(why);
    }
    if step.key.kind == Kind::User {
        warn_of_keys(planned, step, &what).await?;
    }
    let secrets = match Secrets::load(step, directory) {
        Ok(secrets) => secrets,
        Err((field, why)) => return Ok(Err((Some(field), why))),
    };
    let shortest = planned.shortest_password();
    if step.key.kind == Kind::User && (1..shortest).contains(&(secrets.text.chars().count() as u64)) {
        return Ok(Err((Some(Field::Password), format!("a password needs at least {shortest} characters"))));
    }
    Ok(Ok((secrets, risk)))
}

/// Says why the mapping is in use. `volume attach` makes mappings too, which a file then lacks.
async fn user_of_mapping(executor: &Executor<'_>, step: &Step, what: &str) -> Result<Option<String>, Failure> {
    let id = |kind, name: &str| executor.ids.get(&Key::new(kind, name)).copied().unwrap_or_default();
    let Key { name: volume, other: client, .. } = &step.key;
    let sdc_id = id(Kind::Client, client).try_into().unwrap_or_default();
    let mapping = [Mapping { sdc_id, access: Access::ReadWrite.into(), ..Mapping::default() }];
    let ask = async |admin: &pflex_admin::Admin| admin.usage(id(Kind::Volume, volume), &mapping, PROBE_TIMEOUT).await;
    let Some(usage) = executor.session.run(what, ask).await?.pop() else { return Ok(None) };
    let is_used = match (&usage.answer, usage.live_attachment()) {
        (None, _) => {
            eprintln!("warning: {client} does not answer; if it has volume {volume} attached, that IO will fail");
            false
        }
        (_, Some(attachment)) => step.op == Op::Delete || !attachment.read_only,
        (Some(answer), None) => answer.connections > 0,
    };
    Ok(is_used.then(|| format!("{client} uses the volume, and its IO would fail; detach it there first")))
}

async fn warn_of_keys(planned: &Planned, step: &Step, what: &str) -> Result<(), Failure> {
    let change = match step.op {
        Op::Delete => UserChange::End,
        Op::State if step.after.flag(Field::Disabled) => UserChange::End,
        Op::Configure if step.changes(Field::Role) => UserChange::Role(requests::role(&step.after)),
        Op::Configure if !step.after.text(Field::Project).is_empty() => UserChange::Project,
        _ => return Ok(()),
    };
    let keys = planned.session.run(what, async |admin| admin.dependent_keys(&step.key.name, change).await).await?;
    keys.iter().for_each(|warning| eprintln!("warning: {warning}"));
    Ok(())
}

fn summary(changes: usize, risky: &BTreeMap<&Key, Risk>) -> String {
    let mut text = format!("make the changes above ({changes})");
    for (risk, verb) in [(Risk::Deletes, "delete"), (Risk::Shrinks, "shrink"), (Risk::Irreversible, "secure for good")]
    {
        let objects: Vec<_> = risky.iter().filter(|(_, own)| **own == risk).map(|(key, _)| *key).collect();
        if !objects.is_empty() {
            text += &format!(", and {verb} {}", super::enumerate(&objects));
        }
    }
    text
}
