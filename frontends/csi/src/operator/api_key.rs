//! Keeps a working API key and the cluster's CA certificates in the Secret of the CSI controller.

use pflex_common::mdm::MdmClient;
use pflex_proto::{
    auth::bearer::Bearer,
    grpc_error_status::Reason,
    pb::{
        AuthoritiesRequest, CreateKeyRequest, DeleteKeyRequest, UserRole, WhoAmIRequest, joining_client::JoiningClient,
        users_client::UsersClient,
    },
};

use super::{
    Options,
    error::{Error, Warnings},
    kubernetes::Kubernetes,
    objects::Secret,
};
use crate::{
    cluster::{mdm_read, mdm_write},
    names::object_name,
};

const KEY_ENTRY: &str = "api-key";
const CA_ENTRY: &str = "ca-cert.pem";
/// Set on the controller's pods, so that they see a new version of the Secret at once.
const VERSION_ANNOTATION: &str = "pflex.io/secret-version";

pub(super) async fn reconcile(kubernetes: &Kubernetes, mdm: &MdmClient, options: &Options) -> Result<Warnings, Error> {
    let mut secret = kubernetes.secret(&format!("{}-csi", options.release)).await?;
    let authorities = mdm_read!(mdm, JoiningClient.authorities(AuthoritiesRequest::default()))?.authorities;
    let cas: String = authorities.into_iter().map(|ca| ca.certificate).collect();
    if secret.text(CA_ENTRY).unwrap_or_default() != cas {
        secret = kubernetes.change_secret(&secret, &[(CA_ENTRY.to_owned(), Some(cas))].into()).await?;
        tracing::info!("stored the cluster's CA certificates in Secret {}", secret.metadata.name);
    }
    if !has_working_key(mdm, &secret).await? {
        secret = replace_key(kubernetes, mdm, &secret, key_name(&secret, options.in_mdm_pod)).await?;
    }
    let version = &secret.metadata.resource_version;
    for pod in kubernetes.pods(&options.selector("csi-controller"), "").await? {
        if pod.metadata.annotations.get(VERSION_ANNOTATION) != Some(version) {
            kubernetes.annotate(&pod, VERSION_ANNOTATION, version).await?;
        }
    }
    Ok(Warnings::new())
}

async fn replace_key(kubernetes: &Kubernetes, mdm: &MdmClient, secret: &Secret, name: String) -> Result<Secret, Error> {
    // This fails if another operator has stored a key meanwhile, which must not be deleted.
    let secret = kubernetes.change_secret(secret, &[(KEY_ENTRY.to_owned(), None)].into()).await?;
    match mdm_write!(mdm, UsersClient.delete_key(DeleteKeyRequest { request: None, name: name.clone() })) {
        Err(error) if error.reason() != Some(Reason::NotFound) => return Err(error.into()),
        Ok(_) | Err(_) => {}
    }
    let request = CreateKeyRequest { request: None, name: name.clone(), role: UserRole::Operator.into(), valid_ms: 0 };
    let key = mdm_write!(mdm, UsersClient.create_key(request))?.key;
    let secret = kubernetes.change_secret(&secret, &[(KEY_ENTRY.to_owned(), Some(key))].into()).await?;
    tracing::info!("stored the new API key {name} in Secret {}", secret.metadata.name);
    Ok(secret)
}

/// Releases of the same name may share an external cluster, and must not replace one another's keys.
fn key_name(secret: &Secret, owns_cluster: bool) -> String {
    let name = &secret.metadata.name;
    object_name(&if owns_cluster { name.clone() } else { format!("{name}-{:.8}", secret.metadata.uid) })
}

/// Fails if the cluster gives no clear answer, so that an outage does not replace a good key.
async fn has_working_key(mdm: &MdmClient, secret: &Secret) -> Result<bool, Error> {
    let Some(key) = secret.text(KEY_ENTRY).and_then(|text| text.trim().parse::<Bearer>().ok()) else {
        return Ok(false);
    };
    let holder = MdmClient::new("kubernetes operator", mdm.members(), &mdm.tls().anonymous());
    holder.set_token(Some(&key)).await;
    match mdm_read!(holder, UsersClient.who_am_i(WhoAmIRequest {})) {
        Ok(caller) => Ok(matches!(caller.role(), UserRole::Operator | UserRole::Admin)),
        Err(error) if error.reason() == Some(Reason::NotLoggedIn) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_key_of_an_external_cluster_is_named_after_the_installation() {
        let mut secret = Secret::default();
        (secret.metadata.name, secret.metadata.uid) = ("r-csi".into(), "0123abcd-4567".into());
        assert_eq!(key_name(&secret, true), "r-csi");
        assert_eq!(key_name(&secret, false), "r-csi-0123abcd");
    }
}
