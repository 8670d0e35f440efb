//! Keeps a working API key and the cluster's CA certificates in the Secret of the CSI controller.

use pflex_admin::{Admin, mdm_read};
use pflex_common::mdm::MdmClient;
use pflex_proto::{
    auth::bearer::Bearer,
    grpc_error_status::Reason,
    pb::{AuthoritiesRequest, CreateKeyRequest, DeleteKeyRequest, UserRole, WhoAmIRequest},
};

use super::{
    Options,
    error::{Error, Warnings},
    kubernetes::Kubernetes,
    objects::Secret,
};
use crate::names::object_name;

const KEY_ENTRY: &str = "api-key";
const CA_ENTRY: &str = "ca-cert.pem";
/// Set on the controller's pods, so that they see a new version of the Secret at once.
const VERSION_ANNOTATION: &str = "pflex.io/secret-version";

pub(super) async fn reconcile(kubernetes: &Kubernetes, mdm: &Admin, options: &Options) -> Result<Warnings, Error> {
    let mut secret = kubernetes.secret(&format!("{}-csi", options.release)).await?;
    let authorities = mdm_read!(mdm, Joining.authorities(AuthoritiesRequest::default()))?.authorities;
    let cas: String = authorities.into_iter().map(|ca| ca.certificate).collect();
    if secret.text(CA_ENTRY).unwrap_or_default() != cas {
        secret = kubernetes.change_secret(&secret, &[(CA_ENTRY.to_owned(), Some(cas))].into()).await?;
        tracing::info!("stored the cluster's CA certificates in Secret {}", secret.metadata.name);
    }
    if !has_working_key(mdm, &secret).await? {
        secret = replace_key(kubernetes, mdm, &secret).await?;
    }
    let version = &secret.metadata.resource_version;
    for pod in kubernetes.pods(&options.selector("csi-controller"), "").await? {
        if pod.metadata.annotations.get(VERSION_ANNOTATION) != Some(version) {
            kubernetes.annotate(&pod, VERSION_ANNOTATION, version).await?;
        }
    }
    Ok(Warnings::new())
}

async fn replace_key(kubernetes: &Kubernetes, mdm: &Admin, secret: &Secret) -> Result<Secret, Error> {
    let name = object_name(&secret.metadata.name);
    // This fails if another operator has stored a key meanwhile, which must not be deleted.
    let secret = kubernetes.change_secret(secret, &[(KEY_ENTRY.to_owned(), None)].into()).await?;
    match mdm.delete_key(DeleteKeyRequest { request: None, name: name.clone() }).await {
        Err(error) if error.reason() != Some(Reason::NotFound) => return Err(error.into()),
        Ok(_) | Err(_) => {}
    }
    let request = CreateKeyRequest { name: name.clone(), role: UserRole::Operator.into(), ..Default::default() };
    let key = mdm.create_key(request).await?.key;
    let secret = kubernetes.change_secret(&secret, &[(KEY_ENTRY.to_owned(), Some(key))].into()).await?;
    tracing::info!("stored the new API key {name} in Secret {}", secret.metadata.name);
    Ok(secret)
}

/// Fails if the cluster gives no clear answer, so that an outage does not replace a good key.
async fn has_working_key(mdm: &Admin, secret: &Secret) -> Result<bool, Error> {
    let Some(key) = secret.text(KEY_ENTRY).and_then(|text| text.trim().parse::<Bearer>().ok()) else {
        return Ok(false);
    };
    let holder = MdmClient::new("kubernetes operator", mdm.mdm.members(), &mdm.tls().anonymous());
    holder.set_token(Some(&key)).await;
    match mdm_read!(Admin::new(holder), Users.who_am_i(WhoAmIRequest {})) {
        Ok(caller) => Ok(matches!(caller.role(), UserRole::Operator | UserRole::Admin)),
        Err(error) if error.reason() == Some(Reason::NotLoggedIn) => Ok(false),
        Err(error) => Err(error.into()),
    }
}
