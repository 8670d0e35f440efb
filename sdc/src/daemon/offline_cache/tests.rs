use super::*;

fn at(seconds: u64) -> MonotonicTime {
    MonotonicTime::from_start(Duration::from_secs(seconds))
}

const CLUSTER: ClusterId = ClusterId::from_bytes([3; 16]);
const SDC: SdcId = SdcId(7);

fn map() -> ClusterMap {
    let mapping = pb::Mapping { sdc_id: SDC.0, access: pb::Access::ReadWrite.into(), ..Default::default() };
    let volume = pb::Volume {
        id: 1,
        name: "v".into(),
        pool_id: 1,
        size_bytes: 4096,
        vtree_id: 1,
        mappings: vec![mapping],
        ..Default::default()
    };
    let full = pb::ClusterMap {
        cluster_id: CLUSTER.as_bytes().to_vec(),
        revision: 5,
        pools: vec![pb::Pool { id: 1, pg_count: 1, copies: 2, ..Default::default() }],
        volumes: vec![pb::Volume { id: 3, name: "v@.internal".into(), ..volume.clone() }, volume],
        ..Default::default()
    };
    ClusterMap::from_full(full).unwrap()
}

fn issued(volume: u64) -> VolumeToken {
    VolumeToken { volume: VolumeId(volume), signed: vec![9, 9], key: TokenKey::from_bytes([4; KEY_SIZE]) }
}

/// Returns the data directory of an SDC that registered, cached an IO token at 100 s, and was killed.
fn killed_process() -> (tempfile::TempDir, ProcessId) {
    killed_with_grace(0)
}

fn killed_with_grace(grace_s: u32) -> (tempfile::TempDir, ProcessId) {
    let dir = tempfile::tempdir().unwrap();
    let mut state = State::open(dir.path()).unwrap();
    state.set_cluster(CLUSTER).unwrap();
    state.raise_boot(1).unwrap();
    let process = ProcessId::from_bytes([8; 16]);
    let cache_writer = CacheWriter::new(state.dir(), Owner::new(&state, CLUSTER, SDC, process), None);
    cache_writer.record_tokens(&[issued(1), issued(2), issued(3)], at(100), grace_s);
    cache_writer.write(Some(&map()), &mut Vec::new(), &mut Vec::new());
    (dir, process)
}

fn start(dir: &Path, now: MonotonicTime) -> Result<OfflineCache, CacheError> {
    OfflineCache::load(&State::open(dir).unwrap(), now)
}

#[test]
fn the_cached_tokens_last_through_their_grace() {
    let (dir, _) = killed_with_grace(1_000);
    assert_eq!(start(dir.path(), at(1_159)).unwrap_or_else(|why| panic!("{why}")).tokens().count(), 1);
    assert!(matches!(start(dir.path(), at(1_160)), Err(CacheError::Expired(_))));
}

#[test]
fn a_killed_process_resumes_its_identity_while_a_token_is_valid() {
    let (dir, process) = killed_process();
    for seconds in [100, 159] {
        let cache = start(dir.path(), at(seconds)).unwrap_or_else(|why| panic!("{why}"));
        assert_eq!((cache.owner.process, cache.owner.sdc, cache.map.volumes.len()), (process, SDC.0, 1));
        let tokens: Vec<_> = cache.tokens().map(|token| (token.volume, token.signed)).collect();
        assert_eq!(tokens, [(VolumeId(1), vec![9, 9])], "only the exported volume's token is cached");
    }
    assert!(matches!(start(dir.path(), at(160)), Err(CacheError::Expired(_))));
    assert!(matches!(start(dir.path(), at(100)), Err(CacheError::Missing)), "a refused cache is removed");
}

#[test]
fn a_copied_directory_is_refused_and_the_original_resumes() {
    let (dir, _) = killed_process();
    let copy = tempfile::tempdir().unwrap();
    for file in std::fs::read_dir(dir.path()).unwrap().map(Result::unwrap) {
        std::fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
    }
    assert!(matches!(start(copy.path(), at(101)), Err(CacheError::Copied)));
    assert!(start(dir.path(), at(101)).is_ok());
}

/// Replaces text in the JSON of the cached cluster map and IO tokens, keeping their checksums valid.
fn forge(dir: &Path, was: &str, is: &str) {
    for name in [MAP, TOKENS] {
        let path = dir.join(name);
        let content = std::fs::read(&path).unwrap();
        let length = u32::from_le_bytes(content[16..20].try_into().unwrap()) as usize;
        let (json, rest) = content[HEADER..].split_at(length);
        let json = String::from_utf8(json.to_vec()).unwrap();
        assert!(json.contains(was), "{was}");
        let json: serde_json::Value = serde_json::from_str(&json.replace(was, is)).unwrap();
        durable_file::replace_private(&path, &encode_file(&json, rest)).unwrap();
    }
}

#[test]
fn a_foreign_cache_is_refused_with_the_reason() {
    let (dir, _) = killed_process();
    forge(dir.path(), &boot_id(), "another");
    assert!(matches!(start(dir.path(), at(101)), Err(CacheError::OtherBoot)));
    let (dir, _) = killed_process();
    forge(dir.path(), &CLUSTER.to_string(), &ClusterId::from_bytes([1; 16]).to_string());
    assert!(matches!(start(dir.path(), at(101)), Err(CacheError::OtherCluster(_))));
    let (dir, _) = killed_process();
    State::open(dir.path()).unwrap().raise_generation(ClusterGeneration(9)).unwrap();
    let why = start(dir.path(), at(101)).err().unwrap().to_string();
    assert!(why.contains("generation") && why.contains('9'), "{why}");
    let (dir, _) = killed_process();
    let (other, _) = killed_process();
    std::fs::copy(other.path().join(MAP), dir.path().join(MAP)).unwrap();
    assert!(matches!(start(dir.path(), at(101)), Err(CacheError::MixedProcesses)));
}

#[test]
fn a_damaged_newer_or_world_readable_cache_is_refused() {
    let whole = {
        let (dir, _) = killed_process();
        std::fs::read(dir.path().join(TOKENS)).unwrap()
    };
    for at_byte in (0..whole.len()).step_by(7).chain([0, 8, 12, 16, whole.len() - 1]) {
        let (dir, _) = killed_process();
        let path = dir.path().join(TOKENS);
        let mut content = std::fs::read(&path).unwrap();
        content[at_byte] ^= 0x40;
        durable_file::replace_private(&path, &content).unwrap();
        let why = start(dir.path(), at(101)).err().unwrap();
        assert!(matches!(why, CacheError::Damaged { .. } | CacheError::Newer { .. }), "byte {at_byte}: {why}");
        let (dir, _) = killed_process();
        durable_file::replace_private(&dir.path().join(TOKENS), &whole[..at_byte]).unwrap();
        let why = start(dir.path(), at(101)).err().unwrap();
        assert!(matches!(why, CacheError::Damaged { .. }), "truncated at {at_byte}: {why}");
    }
    use std::os::unix::fs::PermissionsExt as _;
    let (dir, _) = killed_process();
    std::fs::set_permissions(dir.path().join(TOKENS), std::fs::Permissions::from_mode(0o644)).unwrap();
    let why = start(dir.path(), at(101)).err().unwrap().to_string();
    assert!(why.contains("mode 644"), "{why}");
}

#[test]
fn a_resumed_process_uses_only_its_reserved_boot_numbers() {
    let (dir, _) = killed_process();
    let mut numbers = Vec::new();
    loop {
        let state = State::open(dir.path()).unwrap();
        match OfflineCache::load(&state, at(101)) {
            Ok(_) => numbers.push(state.boot()),
            Err(why) => {
                assert!(matches!(why, CacheError::BootNumbersExhausted), "{why}");
                break;
            }
        }
    }
    assert_eq!(numbers, (17..32).collect::<Vec<_>>(), "below 32, which the second registration gives");
}

/// Starts that fail before reading the cache also use up boot numbers; later numbers belong to another registration.
#[test]
fn failed_starts_never_reach_the_boot_numbers_of_another_registration() {
    for failed in 15..40 {
        let (dir, _) = killed_process();
        (0..failed).for_each(|_| drop(State::open(dir.path()).unwrap()));
        let state = State::open(dir.path()).unwrap();
        assert!(state.boot() >= 32);
        assert!(
            matches!(OfflineCache::load(&state, at(101)), Err(CacheError::BootNumbersExhausted)),
            "{}",
            state.boot()
        );
    }
}

#[test]
fn a_resumed_process_that_registers_uses_the_new_boot_numbers() {
    let (dir, process) = killed_process();
    {
        let mut state = State::open(dir.path()).unwrap();
        let cache = OfflineCache::load(&state, at(101)).unwrap_or_else(|why| panic!("{why}"));
        let owner = Owner::new(&state, CLUSTER, SDC, process);
        let cache_writer = CacheWriter::new(state.dir(), owner, Some(&cache));
        // Another process of this client made the second registration with the MDM, so this one is the third.
        state.raise_boot(3).unwrap();
        cache_writer.record_registration(&state);
        cache_writer.write(Some(&map()), &mut Vec::new(), &mut Vec::new());
    }
    let state = State::open(dir.path()).unwrap();
    assert!(OfflineCache::load(&state, at(101)).is_ok());
    assert_eq!(state.boot(), 49);
    // The SDC was killed before rewriting its cached map and tokens, so they still name its first registration.
    let (dir, _) = killed_process();
    State::open(dir.path()).unwrap().raise_boot(3).unwrap();
    assert!(matches!(start(dir.path(), at(101)), Err(CacheError::BootNumbersExhausted)));
}
