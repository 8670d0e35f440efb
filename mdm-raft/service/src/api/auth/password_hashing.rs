//! Password hashing with argon2id at the recommended parameters. A hash takes about 20 MiB and tens of milliseconds, so
//! hashes run on blocking threads, a few at a time.

use std::sync::LazyLock;

use argon2::{
    Argon2, PasswordHash, PasswordVerifier as _,
    password_hash::{PasswordHasher as _, SaltString},
};
use pflex_mdm_core::state::model::{Setting, Settings};
use pflex_proto::grpc_error_status::{self, Reason};
use tokio::sync::Semaphore;
use tonic::Status;

/// The maximum number of concurrent password hashes; each occupies a core.
const MAX_CONCURRENT: usize = 2;
/// The maximum number of password hashes running or queued. Further requests are refused as overloaded.
pub(in crate::api) const MAX_QUEUED: usize = 32;
const MAX_PASSWORD_BYTES: usize = 1_024;

static QUEUE_SLOTS: Semaphore = Semaphore::const_new(MAX_QUEUED);
static WORKER_SLOTS: Semaphore = Semaphore::const_new(MAX_CONCURRENT);

/// A dummy hash, so that a login takes as long for an unknown user as for an existing one.
static DUMMY_HASH: LazyLock<String> = LazyLock::new(|| digest(&rand::random::<[u8; 16]>(), "").unwrap_or_default());

/// Checks the password's length and returns the hash to store. `salt` must be random, and the same on a retry.
pub(crate) async fn hash(password: String, salt: [u8; 16], settings: &Settings) -> Result<String, Status> {
    let min_length = settings.get(Setting::PasswordLength);
    if (password.chars().count() as u64) < min_length || password.len() > MAX_PASSWORD_BYTES {
        let what =
            format!("a password must have at least {min_length} characters and at most {MAX_PASSWORD_BYTES} bytes");
        return Err(grpc_error_status::status(Reason::Invalid, what));
    }
    run_blocking(move || digest(&salt, &password)).await?.ok_or_else(hashing_failed)
}

/// Returns whether `password` matches `stored`. With `None` (unknown user) it takes equally long and returns `false`.
pub(crate) async fn verify(password: String, stored: Option<String>) -> Result<bool, Status> {
    if password.len() > MAX_PASSWORD_BYTES {
        return Ok(false);
    }
    run_blocking(move || {
        let hash = stored.as_deref().unwrap_or(&DUMMY_HASH);
        let is_match = PasswordHash::new(hash)
            .is_ok_and(|hash| Argon2::default().verify_password(password.as_bytes(), &hash).is_ok());
        is_match && stored.is_some()
    })
    .await
}

fn digest(salt: &[u8; 16], password: &str) -> Option<String> {
    let salt = SaltString::encode_b64(salt).ok()?;
    Some(Argon2::default().hash_password(password.as_bytes(), &salt).ok()?.to_string())
}

async fn run_blocking<T: Send + 'static>(task: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
    let Ok(queue_slot) = QUEUE_SLOTS.try_acquire() else {
        return Err(grpc_error_status::overloaded("too many logins are in progress; try again", 1_000));
    };
    let worker_slot = WORKER_SLOTS.acquire().await.map_err(|_| hashing_failed())?;
    // The hashing task itself holds the concurrency permits, so that a caller cannot free them early by disconnecting.
    let work = move || {
        let _held = (queue_slot, worker_slot);
        task()
    };
    tokio::task::spawn_blocking(work).await.map_err(|_| hashing_failed())
}

fn hashing_failed() -> Status {
    grpc_error_status::status(Reason::Internal, "internal error: the password cannot be hashed; try again")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_password_itself_fits_its_hash() {
        let stored = hash("correct horse".into(), [7; 16], &Settings::default()).await.unwrap();
        assert!(stored.starts_with("$argon2id$") && !stored.contains("horse"));
        assert!(verify("correct horse".into(), Some(stored.clone())).await.unwrap());
        for wrong in ["", "correct hors", "correct horse "] {
            assert!(!verify(wrong.into(), Some(stored.clone())).await.unwrap(), "{wrong:?}");
        }
        assert!(!verify(String::new(), None).await.unwrap(), "an unknown user never matches");
        assert!(!verify("x".into(), Some("garbage".into())).await.unwrap());
        assert_eq!(
            hash("short".into(), [7; 16], &Settings::default()).await.unwrap_err().code(),
            tonic::Code::InvalidArgument
        );
    }
}
