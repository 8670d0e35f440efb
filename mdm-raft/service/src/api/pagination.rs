//! Long lists as streams of pages (`proto/pflex/lists.proto`).
//!
//! A list is read once and then split into pages, so no row is missed or repeated when the cluster changes between
//! pages.

use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use pflex_proto::pb::{self, admin_server::Admin as _, lists_server::Lists, work_server::Work as _};
use prost::Message;
use tonic::{Request, Response, Status};

use super::{admin::AdminService, work::WorkService};

/// A page ends with the row that reaches this size, which keeps it far below the clients' 4 MiB message limit.
const PAGE_BYTES: usize = 1 << 20;

/// Serves `Lists`.
#[derive(Clone)]
pub(crate) struct ListsService {
    admin: AdminService,
    work: WorkService,
}

impl ListsService {
    pub(in crate::api) fn new(admin: &AdminService, work: &WorkService) -> Self {
        Self { admin: admin.clone(), work: work.clone() }
    }
}

/// Implements each streaming list by paging the reply of its unary method. The streaming method is named after the
/// reply's field.
macro_rules! lists {
    ($($rows:ident: $stream:ident = $service:ident.$whole:ident($request:ident) -> $reply:ident;)*) => {
        #[tonic::async_trait]
        impl Lists for ListsService {$(
            type $stream = BoxStream<'static, Result<pb::$reply, Status>>;

            async fn $rows(&self, request: Request<pb::$request>) -> Result<Response<Self::$stream>, Status> {
                let whole = self.$service.$whole(request).await?.into_inner();
                Ok(Response::new(stream::iter(pages(whole.$rows)).map(|$rows| Ok(pb::$reply { $rows })).boxed()))
            }
        )*}
    };
}

lists! {
    pools: PoolsStream = admin.list_pools(ListRequest) -> ListPoolsReply;
    sds: SdsStream = admin.list_sds(ListRequest) -> ListSdsReply;
    sdcs: SdcsStream = admin.list_sdcs(ListRequest) -> ListSdcsReply;
    volumes: VolumesStream = admin.list_volumes(ListRequest) -> ListVolumesReply;
    pgs: PgsStream = admin.list_pgs(ListPgsRequest) -> ListPgsReply;
    rebuilds: RebuildsStream = work.list_rebuilds(ListRebuildsRequest) -> ListRebuildsReply;
    snapshots: SnapshotsStream = work.list_snapshots(ListSnapshotsRequest) -> ListSnapshotsReply;
}

fn pages<Row: Message>(rows: Vec<Row>) -> impl Iterator<Item = Vec<Row>> {
    let mut rows = rows.into_iter();
    std::iter::from_fn(move || {
        let mut page = Vec::new();
        let mut bytes = 0;
        while bytes < PAGE_BYTES
            && let Some(row) = rows.next()
        {
            bytes += row.encoded_len();
            page.push(row);
        }
        (!page.is_empty()).then_some(page)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_fit_a_default_client_and_have_each_row_once_in_order() {
        let volume = |id| pb::Volume { id, name: format!("{id:063}"), ..Default::default() };
        let mut ids = Vec::new();
        for volumes in pages((0..100_000).map(volume).collect()) {
            ids.extend(volumes.iter().map(|volume| volume.id));
            assert!(pb::ListVolumesReply { volumes }.encoded_len() < 2 * PAGE_BYTES);
        }
        assert!(ids.into_iter().eq(0..100_000));
        assert_eq!(pages(Vec::<pb::Volume>::new()).count(), 0);
    }
}
