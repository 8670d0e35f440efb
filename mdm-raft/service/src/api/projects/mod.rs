//! The service `Projects`, and what the other services show to a project's credential.

pub(super) mod sight;

use pflex_mdm_core::{
    command::{Body, proto},
    state::{State, model::Project},
};
use pflex_proto::{
    pb::{self, projects_server::Projects},
    rpc::Reply,
};
use tonic::{Request, Response};

use super::{Call, Mdm, View, error};

/// Serves `Projects`.
#[derive(Clone)]
pub(crate) struct ProjectsService {
    mdm: Mdm,
}

impl ProjectsService {
    pub(in crate::api) fn new(mdm: &Mdm) -> Self {
        Self { mdm: mdm.clone() }
    }
}

#[tonic::async_trait]
impl Projects for ProjectsService {
    async fn set(&self, request: Request<pb::SetProjectRequest>) -> Reply<pb::ProjectRow> {
        let call = &Call::of(&request)?;
        let pb::SetProjectRequest { request, name, is_new, change } = request.into_inner();
        call.propose_once(request, Body::SetProject(proto::SetProject { name: name.clone(), is_new, change })).await?;
        let row = self.mdm.read_local(|state| Some(row(state, state.projects().by_name(&name)?)));
        row.map(Response::new).ok_or_else(|| error::not_found("project", &name))
    }

    async fn list(&self, request: Request<pb::ListRequest>) -> Reply<pb::ListProjectsReply> {
        let call = &Call::of(&request)?;
        let pb::ListRequest { stale, name, .. } = request.into_inner();

        let is_wanted = |project: &&Project| name.is_empty() || project.name == name;
        let list =
            |view: View<'_>| view.projects().filter(is_wanted).map(|project| row(view.state(), project)).collect();
        let (_, projects): (_, Vec<_>) = call.view_copy(stale, list).await?;
        if projects.is_empty() && !name.is_empty() {
            return Err(error::not_found("project", &name));
        }
        Ok(Response::new(pb::ListProjectsReply { projects }))
    }

    async fn delete(&self, request: Request<pb::DeleteRequest>) -> Reply<pb::DeleteReply> {
        let call = &Call::of(&request)?;
        let pb::DeleteRequest { request, name } = request.into_inner();
        call.propose_once(request, Body::DeleteProject(proto::DeleteProject { name })).await?;
        Ok(Response::new(pb::DeleteReply {}))
    }

    async fn assign(&self, request: Request<pb::AssignProjectRequest>) -> Reply<pb::AssignProjectReply> {
        let call = &Call::of(&request)?;
        let pb::AssignProjectRequest { request, project, kind, name } = request.into_inner();
        call.propose_once(request, Body::AssignProject(proto::AssignProject { project, kind, name })).await?;
        Ok(Response::new(pb::AssignProjectReply {}))
    }
}

fn row(state: &State, project: &Project) -> pb::ProjectRow {
    let usage = state.projects().usage(&project.name);
    let pool = |id: &u32| state.pool((*id).into()).map_or_else(|| format!("#{id}"), |pool| pool.name.clone());
    pb::ProjectRow {
        project: Some(project.clone()),
        provisioned_bytes: usage.bytes,
        volumes: usage.volumes as u32,
        snapshots: usage.snapshots as u32,
        clients: state.all_sdcs().filter(|sdc| sdc.project == project.name).count() as u32,
        pools: project.pool_ids.iter().map(pool).collect(),
    }
}
