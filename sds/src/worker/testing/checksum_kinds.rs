//! The cluster decides which kind of checksum is stored, and a client's protocol which kinds it is sent.

use pflex_checksum::ChecksumKind::{self, Crc32c, Xxh3};
use pflex_proto::{
    data::{Checksums, ReadReply, XXH3_SINCE},
    frame::FrameKind,
};

use super::loopback::{Client, Fixture, run};

/// Reads the first block of a chunk, and returns the kind of its checksum.
async fn kind_of(client: &mut Client, index: u64) -> Option<ChecksumKind> {
    client.read_length = 4096;
    client.request(index, None).await;
    let frame = client.socket.next().await;
    let Checksums::Blocks(sums) = frame.message::<ReadReply>().unwrap().checksums else { return None };
    [Crc32c, Xxh3].into_iter().find(|kind| kind.of(&frame.payload).to_le_bytes() == sums[0].to_le_bytes())
}

#[tokio::test]
async fn a_server_converts_checksums_for_old_clients_and_for_old_clusters() {
    for stored in [Crc32c, Xxh3] {
        run(async {
            let (device, meta) = super::disk();
            if stored == Xxh3 {
                super::config(device.clone(), &meta).0.store.allow_xxh3().unwrap();
            }
            let mut fixture = Fixture::start_on(device, meta, true).await;
            fixture.finish_reads();
            let mut client = fixture.client().await;
            for index in [0, 1] {
                client.sends_crc = index == 0;
                client.request(index, Some(9)).await;
                assert_eq!(client.replies(1).await, [(FrameKind::WriteReply, None)]);
                assert_eq!(kind_of(&mut client, index).await, Some(stored));
            }
            assert_eq!(kind_of(&mut client, 2).await, Some(Crc32c), "old data is sent as it is stored");
            fixture.version = XXH3_SINCE - 1;
            let mut old = fixture.client().await;
            for index in 0..3 {
                assert_eq!(kind_of(&mut old, index).await, Some(Crc32c));
            }
        })
        .await;
    }
}
