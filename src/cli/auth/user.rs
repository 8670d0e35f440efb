//! `pflex user`: manages users and their roles.

use clap::{Subcommand, ValueEnum};
use pflex_admin::{Admin, mdm_read, user::UserChange};
use pflex_proto::{
    auth::roles::Role,
    pb::{ChangeUserRequest, CreateUserRequest, DeleteUserRequest, ListUsersRequest, UserRole, UserRow, WhoAmIRequest},
};

use crate::{
    base::error::{Exit, Failure},
    cli::{
        env::CommandEnv,
        help::name_completion::NameKind,
        shared::{existing::Differences, view::ViewArgs},
    },
    connection::{
        lists::expect_one,
        session::{Freshness, Session},
    },
    output::{Document, Record, Value},
    steps::change::run_confirmed,
    terminal::{confirm::ConfirmArgs, password::PasswordArgs},
};

/// The role of a user or API key.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RoleArg {
    /// Read everything except secrets.
    Monitor,
    /// Also manage volumes, clients, servers and devices.
    Operator,
    /// Also manage MDM members, settings, backups and users.
    Admin,
}

impl RoleArg {
    pub(crate) const fn to_proto(self) -> UserRole {
        match self {
            Self::Monitor => UserRole::Monitor,
            Self::Operator => UserRole::Operator,
            Self::Admin => UserRole::Admin,
        }
    }
}

#[derive(Subcommand, Debug)]
pub(crate) enum Verb {
    /// Create a user.
    #[command(after_help = "Examples:\n  pflex user create alice --role operator\n  \
        pflex user create bob --role monitor --password-stdin")]
    Create {
        name: String,
        /// The user's role.
        #[arg(long, value_enum, default_value = "monitor")]
        role: RoleArg,
        /// Confine the user to a project.
        #[arg(long, add = NameKind::Projects.candidates(), value_parser = clap::builder::NonEmptyStringValueParser::new())]
        project: Option<String>,
        #[command(flatten)]
        password: PasswordArgs,
        /// Succeed without changes if the user already exists.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// List the users.
    #[command(after_help = "Example:\n  pflex user list")]
    List {
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Show a user.
    #[command(after_help = "Example:\n  pflex user show alice")]
    Show {
        name: String,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Change a user's role or project, or disable the user. Ends the user's logins, and names the keys that it
    /// affects.
    #[command(after_help = "Examples:\n  pflex user set alice --role admin\n  pflex user set bob --disabled true")]
    Set {
        name: String,
        /// The user's role.
        #[arg(long, value_enum)]
        role: Option<RoleArg>,
        /// Whether the user's password and API keys are rejected.
        #[arg(long, value_name = "BOOL")]
        disabled: Option<bool>,
        /// The project that the user is confined to; '' for the whole cluster.
        #[arg(long, add = NameKind::Projects.candidates())]
        project: Option<String>,
    },
    /// Change your password or, as an administrator, any user's. Ends the user's logins.
    #[command(after_help = "Example:\n  pflex user passwd alice")]
    Passwd {
        name: String,
        #[command(flatten)]
        password: PasswordArgs,
    },
    /// Delete a user, including their logins and API keys.
    #[command(after_help = "Example:\n  pflex user delete bob --yes")]
    Delete {
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(crate) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    let fresh = Freshness::Linearizable;
    match verb {
        Verb::Create { name, role, project, password, if_not_exists } => {
            let users = if if_not_exists { rows(&session, fresh).await? } else { Vec::new() };
            if let Some(user) = users.iter().find(|user| user.name == name) {
                Differences::default()
                    .shown_as("role", user.role, Some(role.to_proto().into()), |role| role_name(role).to_owned())
                    .of("project", &user.project, Some(&project.unwrap_or_default()))
                    .of("disabled", user.disabled, Some(false))
                    .warn(&format!("user {name}"));
            } else {
                let password = password.read_new(&name)?;
                let role = role.to_proto().into();
                let request = CreateUserRequest {
                    request: None,
                    name: name.clone(),
                    password,
                    role,
                    project: project.unwrap_or_default(),
                };
                session.change(&format!("create user {name}"), Admin::create_user, request).await?;
            }
            env.print(&fetch_document(&session, fresh, &name).await?)
        }
        Verb::List { view } => {
            view.show(env, async || {
                let users = rows(&session, view.freshness()).await?;
                Ok(Document::List("users", users.iter().map(record).collect()))
            })
            .await
        }
        Verb::Show { name, view } => {
            view.show(env, async || fetch_document(&session, view.freshness(), &name).await).await
        }
        Verb::Set { name, role, disabled, project } => {
            if role.is_none() && disabled.is_none() && project.is_none() {
                return Err(Failure::new(Exit::Usage, "nothing to change for this user")
                    .remedy("give --role, --project or --disabled"));
            }
            let changes = [
                role.map(|role| UserChange::Role(role.to_proto())),
                project.as_ref().filter(|project| !project.is_empty()).map(|_| UserChange::Project),
                (disabled == Some(true)).then_some(UserChange::End),
            ];
            for change in changes.into_iter().flatten() {
                warn_of_keys(&session, &name, change).await?;
            }
            let role = role.map(|role| role.to_proto().into());
            let request =
                ChangeUserRequest { name: name.clone(), role, disabled, project, ..ChangeUserRequest::default() };
            session.change(&format!("change user {name}"), Admin::change_user, request).await?;
            env.print(&fetch_document(&session, fresh, &name).await?)
        }
        Verb::Passwd { name, password } => {
            // Administrators do not need the old password; the cluster requires it from everyone else.
            let old_password = if is_admin(&session).await? { String::new() } else { password.read(&name)? };
            let new = Some(password.read_new(&name)?);
            let request =
                ChangeUserRequest { name: name.clone(), password: new, old_password, ..ChangeUserRequest::default() };
            session.change(&format!("change the password of {name}"), Admin::change_user, request).await?;
            eprintln!("user {name} has a new password; earlier logins have ended");
            Ok(())
        }
        Verb::Delete { name, confirm: args } => {
            fetch_document(&session, fresh, &name).await?;
            warn_of_keys(&session, &name, UserChange::End).await?;
            let what = format!("delete user {name}");
            let action = format!("remove user {name}, with logins and API keys");
            let request = DeleteUserRequest { request: None, name: name.clone() };
            let delete = async |session: &Session| session.change(&what, Admin::delete_user, request).await;
            if run_confirmed(&session, args, &action, &name, delete).await?.is_some() {
                eprintln!("user {name} is deleted");
            }
            Ok(())
        }
    }
}

async fn warn_of_keys(session: &Session, user: &str, change: UserChange) -> Result<(), Failure> {
    let what = format!("find the API keys of user {user}");
    if let Some(warning) = session.leader().await?.dependent_keys(user, change).await.map_err(session.failed(&what))? {
        eprintln!("warning: {warning}");
    }
    Ok(())
}

async fn is_admin(session: &Session) -> Result<bool, Failure> {
    let me = mdm_read!(session, "look up the current user", Freshness::Linearizable, Users.who_am_i(WhoAmIRequest {}))?;
    Ok(me.role() == UserRole::Admin)
}

async fn rows(session: &Session, fresh: Freshness) -> Result<Vec<UserRow>, Failure> {
    let request = ListUsersRequest { stale: fresh.is_stale() };
    Ok(mdm_read!(session, "list users", fresh, Users.list_users(request))?.users)
}

async fn fetch_document(session: &Session, fresh: Freshness, name: &str) -> Result<Document, Failure> {
    let found: Vec<UserRow> = rows(session, fresh).await?.into_iter().filter(|user| user.name == name).collect();
    Ok(Document::One(record(&expect_one(found, "user", name)?)))
}

fn record(user: &UserRow) -> Record {
    let time = |ms| if ms == 0 { Value::Null } else { Value::Time(ms) };
    Record::named(&user.name)
        .column("name", "NAME", &user.name)
        .column("role", "ROLE", role_name(user.role))
        .column("disabled", "DISABLED", user.disabled)
        .column("last_login_at", "LAST LOGIN", time(user.last_login_at_ms))
        .column("logins", "LOGINS", user.sessions)
        .column("keys", "KEYS", user.keys)
        .wide("created_at", "CREATED", time(user.created_at_ms))
        .project(&user.project)
}

/// The role's display name; `none` for a role that only a newer cluster knows.
pub(crate) fn role_name(role: i32) -> &'static str {
    UserRole::try_from(role).ok().and_then(Role::from_message).map_or("none", Role::label)
}
