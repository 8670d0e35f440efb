//! Changing the cluster's settings and its name.

use pflex_admin::mdm_read;
use pflex_common::input::parse_setting;
use pflex_proto::pb::{ChangeSettingsRequest, ClusterStatusRequest, SetClusterNameRequest, SettingChange};
use tonic::Code;

use crate::{
    cluster::Caller,
    web::{
        action::{Action, ActionError, Call, Done, Field, FieldKind, FormLocation, Prefill, Subject, field, optional},
        lists::List,
    },
};

const HERE: FormLocation = FormLocation::Object(List::SETTINGS);
const SETTING: Field = field("setting", "Setting", FieldKind::Object);

pub(super) const ACTIONS: &[Action] = &[
    Action::new("settings/change", HERE, "Change", "The new value applies to the whole cluster at once.")
        .admin()
        .fields(&[
            SETTING,
            field("value", "Value", FieldKind::Text)
                .hint("A number in the unit that ends the setting's name, or with a unit, like 30min"),
        ])
        .in_rows()
        .prefill(|subject| Box::pin(async { Ok(Prefill::default().value("value", subject.cell("value"))) }))
        .run(|call| Box::pin(change(call))),
    Action::new("settings/reset", HERE, "Reset", "The setting returns to its default.")
        .admin()
        .fields(&[SETTING])
        .in_rows()
        .when(|subject| subject.cell("state") != "default")
        .run(|call| Box::pin(reset(call))),
    Action::new(
        "cluster/rename",
        FormLocation::List(List::Members),
        "Name the cluster",
        "The name tells clusters apart in the console's header. An empty name removes it.",
    )
    .admin()
    .fields(&[optional("name", "Name", FieldKind::Optional)])
    .prefill(|subject| Box::pin(present_name(subject)))
    .run(|call| Box::pin(set_name(call))),
];

async fn change(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let key = params.text("setting")?;
    let parsed = params.parsed("value", |text| parse_setting(&key, text))?;
    let done = apply(caller, SettingChange { key, value: parsed.value, to_default: false }).await;
    Ok(done.map_err(|error| error.at_if(Code::InvalidArgument, "value"))?.warning(parsed.note))
}

async fn reset(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    apply(caller, SettingChange { key: params.text("setting")?, value: 0, to_default: true }).await
}

async fn apply(caller: &Caller, change: SettingChange) -> Result<Done, ActionError> {
    let key = change.key.clone();
    let request = ChangeSettingsRequest { request: None, changes: vec![change] };
    let rows = caller.change_settings(request).await?.settings;
    Ok(Done::new(match rows.iter().find(|row| row.key == key) {
        Some(row) => format!("Setting {key} is now {}.", row.value),
        None => format!("Setting {key} was changed."),
    }))
}

async fn present_name(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let status = mdm_read!(subject.viewer.caller, Cluster.status(ClusterStatusRequest::default()))?;
    Ok(Prefill::default().value("name", status.name))
}

async fn set_name(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.raw("name").trim();
    let request = SetClusterNameRequest { request: None, name: name.to_owned() };
    caller
        .rename_cluster(request)
        .await
        .map_err(|error| ActionError::from(error).at_if(Code::InvalidArgument, "name"))?;
    Ok(Done::new(match name {
        "" => "The cluster has no name now.".to_owned(),
        name => format!("The cluster is now named {name}."),
    }))
}
