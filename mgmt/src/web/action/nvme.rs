//! The actions of NVMe hosts and gateways. Those of clients map volumes to a host, rename it and remove it.

use pflex_admin::mdm_read;
use pflex_common::display::safety_warnings;
use pflex_proto::{
    network::Network,
    pb::{
        CreateHostWithOptionsRequest, DisableGatewayRequest, EnableGatewayRequest, GetHostConnectionRequest,
        GetHostPolicyRequest, HostIdentifiers, SetHostAuthenticationRequest, SetHostNetworksRequest,
        SetHostPolicyRequest,
    },
};

use super::{
    Action, ActionError, ActionParams, Call, Done, Field, FieldKind, FormLocation, Prefill, Subject, field, optional,
};
use crate::web::lists::{List, nvme::ANY_NETWORK};

const HOST_ROW: FormLocation = FormLocation::Object(List::Hosts);
const HOST: Field = field("host", "Host", FieldKind::Object);
const NO_AUTHENTICATION: Field = field("no_authentication", "Require no secret", FieldKind::Flag)
    .hint("Anyone who reaches a gateway and knows the NQN can then use the host's volumes");
const IDENTIFIERS: FieldKind =
    FieldKind::Choice(&[("pflex", "pflex"), ("powerflex", "powerflex: for OpenStack and other PowerFlex clients")]);

pub(super) const ACTIONS: &[Action] = &[
    Action::new("hosts/create", FormLocation::List(List::Hosts), "Add a host", "Map volumes to it as to any client.")
        .admin()
        .fields(&[
            field("name", "Name", FieldKind::NewName),
            field("nqn", "NQN", FieldKind::Text).hint("From /etc/nvme/hostnqn on the host"),
            NO_AUTHENTICATION,
            optional("networks", "Networks", FieldKind::Text)
                .hint("It connects only from these, like 192.0.2.0/24, 2001:db8::/64; if empty, from anywhere"),
            optional("identifiers", "Identifiers", IDENTIFIERS).hint("They name its devices, and cannot be changed"),
        ])
        .run(|call| Box::pin(create(call))),
    Action::new(
        "hosts/policy",
        FormLocation::List(List::Hosts),
        "Policy for OpenStack",
        "Hosts that the PowerFlex API creates, also for operators, connect from these networks without a secret.",
    )
    .admin()
    .fields(&[optional("networks", "Networks", FieldKind::Optional)
        .hint("Like 192.0.2.0/24, 2001:db8::/64; empty turns the policy off. Existing hosts keep theirs")])
    .prefill(|subject| Box::pin(present_policy(subject)))
    .run(|call| Box::pin(set_policy(call))),
    Action::new("hosts/networks", HOST_ROW, "Change the networks", "The host's connections from elsewhere end.")
        .admin()
        .fields(&[HOST, field("networks", "Networks", FieldKind::Text).hint("Separated by commas; or any")])
        .in_rows()
        .prefill(|subject| Box::pin(async { Ok(Prefill::default().value("networks", subject.cell("networks"))) }))
        .run(|call| Box::pin(set_networks(call))),
    Action::new("hosts/connect-command", HOST_ROW, "Connect command", "Shows the command to run on the host.")
        .admin()
        .fields(&[HOST])
        .in_rows()
        .returns(&[("command", "The command of nvme-cli, with the host's secrets")])
        .run(|call| Box::pin(connect_command(call))),
    Action::new(
        "hosts/authentication",
        HOST_ROW,
        "Replace the secrets",
        "The host's connections stay, but it loses each path that reconnects with the old secret.",
    )
    .admin()
    .fields(&[HOST, NO_AUTHENTICATION])
    .in_rows()
    .run(|call| Box::pin(set_authentication(call))),
    Action::new("gateways/enable", FormLocation::List(List::Gateways), "Enable a gateway", "A client serves NVMe/TCP.")
        .admin()
        .fields(&[
            field("client", "Client", FieldKind::Client),
            optional("address", "Address", FieldKind::Text)
                .hint("IP or IP:PORT; if empty, its control address and 4420"),
            optional("discovery_port", "Discovery port", FieldKind::Number).hint("8009 if empty"),
        ])
        .prefill(|subject| Box::pin(client_daemons(subject)))
        .run(|call| Box::pin(enable_gateway(call))),
    Action::new(
        "gateways/disable",
        FormLocation::Object(List::Gateways),
        "Disable",
        "Its hosts use their other paths.",
    )
    .admin()
    .fields(&[field("client", "Client", FieldKind::Object), field("again", "Type its name", FieldKind::ConfirmName)])
    .in_rows()
    .run(|call| Box::pin(disable_gateway(call))),
];

async fn create(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("name")?;
    let nqn = params.text("nqn")?.trim().to_owned();
    let without_authentication = params.flag("no_authentication")?;
    let networks = params.optional("networks", networks_or_any)?.unwrap_or_default();
    let identifiers =
        params.optional("identifiers", |params, name| params.parsed(name, str::parse::<HostIdentifiers>))?;
    let identifiers = identifiers.unwrap_or_default().into();
    let request =
        CreateHostWithOptionsRequest { request: None, name, nqn, without_authentication, identifiers, networks };
    let host = caller.create_host_with_options(request).await?;
    Ok(Done::new(format!("Host {} was added. Map volumes to it, and run its connect command there.", host.name)))
}

async fn set_networks(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("host")?;
    let networks = networks_or_any(params, "networks")?;
    let request = SetHostNetworksRequest { request: None, name, networks };
    let host = caller.set_host_networks(request).await?;
    Ok(Done::new(match host.networks.is_empty() {
        true => format!("Host {} connects from any network.", host.name),
        false => format!("Host {} connects only from {}.", host.name, host.networks.join(", ")),
    }))
}

async fn present_policy(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let policy = mdm_read!(subject.viewer.caller, Hosts.get_policy(GetHostPolicyRequest::default()))?;
    Ok(Prefill::default().value("networks", policy.networks.join(", ")))
}

async fn set_policy(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let networks = params.optional("networks", networks)?.unwrap_or_default();
    let policy = caller.set_host_policy(SetHostPolicyRequest { request: None, networks }).await?;
    let done = Done::new(match policy.networks.is_empty() {
        true => "The host policy is off.".to_owned(),
        false => format!("New hosts of the PowerFlex API connect from {}.", policy.networks.join(", ")),
    });
    let count = policy.differing_hosts.len();
    Ok(done.warning((count > 0).then(|| format!("hosts that keep their own networks, and need no secret: {count}"))))
}

fn networks(params: &ActionParams, field: &str) -> Result<Vec<String>, ActionError> {
    let parse = |word: &str| word.trim().parse::<Network>().map(|it| it.to_string()).map_err(|why| why.to_string());
    params.parsed(field, |text| text.split(',').map(parse).collect())
}

fn networks_or_any(params: &ActionParams, field: &str) -> Result<Vec<String>, ActionError> {
    if params.text(field)? == ANY_NETWORK { Ok(Vec::new()) } else { networks(params, field) }
}

async fn connect_command(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let request = GetHostConnectionRequest { name: params.text("host")? };
    let done = Done::new(format!("Run this as root on host {}. Keep it secret.", request.name));
    Ok(done.command(mdm_read!(caller, Hosts.get_connection(request))?.command))
}

async fn set_authentication(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("host")?;
    let required = !params.flag("no_authentication")?;
    let request = SetHostAuthenticationRequest { request: None, name, required };
    let host = caller.set_host_authentication(request).await?;
    let warning = required.then(|| format!(" Warning: {}.", safety_warnings::new_host_secrets(&host.name)));
    Ok(Done::new(format!("Host {} has a new connect command.{}", host.name, warning.unwrap_or_default())))
}

async fn client_daemons(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let clients = subject.poll.clients.iter().filter_map(|row| row.sdc.as_ref());
    let daemons = clients.filter(|sdc| !sdc.nvme.is_some_and(|role| role.is_host));
    Ok(Prefill::default().choices("client", daemons.map(|sdc| &sdc.name)))
}

async fn enable_gateway(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let request = EnableGatewayRequest {
        request: None,
        client: params.text("client")?,
        address: params.optional("address", ActionParams::text)?.unwrap_or_default(),
        discovery_port: params.optional("discovery_port", ActionParams::number)?.unwrap_or_default(),
    };
    let gateway = caller.enable_gateway(request).await?;
    Ok(Done::new(format!("Client {} is a gateway at {}.", gateway.client, gateway.address)))
}

async fn disable_gateway(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let client = params.text("client")?;
    params.confirm(&client)?;
    let warnings = caller.lost_paths(&client).await.unwrap_or_default();
    let done = Done { warnings, ..Done::new(format!("Client {client} is no longer a gateway.")) };
    caller.disable_gateway(DisableGatewayRequest { request: None, client }).await?;
    Ok(done)
}
