//! Authenticates clients by token, by user name and password, or by certificate.
//! [`authorize`](super::authorize) decides what they may do.
//!
//! Hashing a password is slow, so it runs outside the threads that serve clients. Only a few hashes run at a
//! time, and only one per host, so that a host that guesses passwords does not delay the others. Correct
//! passwords are cached.

use std::collections::HashMap;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use aws_lc_rs::hmac::{HMAC_SHA256, Key, Tag, sign, verify};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::http::request::Parts;
use parking_lot::Mutex;
use pki::identity::{CertificateIdentity, HostIdentity};
use tokio::sync::Semaphore;

use super::admission::shares::Shares;
use super::clients::request;
use super::clients::slow::{self, Phase};
use crate::api::worker_access::WorkerHost;
use crate::auth::{UserRefusal, Users, jwt, password};
use crate::config::Jwt;
use crate::keyspace::v2::users;
use crate::net::host::host;
use crate::os::clock::{now, now_ns};
use crate::shared::SharedState;

/// The maximum number of passwords that are hashed concurrently.
const MAX_CONCURRENT_HASHES: usize = 2;
/// The capacity of the password cache and of the token cache.
const CACHE_CAPACITY: usize = 10_000;
const SECOND_NS: i64 = 1_000_000_000;
/// A dummy hash, so that checking the password of an unknown user takes as long as for a known one.
const DUMMY_HASH: &str = "$2b$10$abcdefghijklmnopqrstuuJ8zT5yA0bX5r7lQXq3l6cW1uFzq1c3K";

/// The user name and the identity in a client's certificate.
pub(super) struct ClientCertificate {
    /// The user's name. `None` for a proxy, which sends the requests of other clients.
    pub(super) name: Option<String>,
    pub(super) identity: CertificateIdentity,
}

impl ClientCertificate {
    /// Returns the client certificate of a request's connection.
    pub(super) fn from_request(parts: &Parts) -> Option<&Arc<ClientCertificate>> {
        parts.extensions.get()
    }

    /// Returns the host's identity if this is a worker certificate (one for a host without a store member).
    pub(super) fn worker_host(&self) -> Option<&HostIdentity> {
        self.identity.host.as_ref().filter(|host| host.is_node)
    }
}

/// The settings and caches for authentication.
pub struct Authenticator {
    /// The bcrypt cost of new hashes.
    cost: u32,
    /// The time after which an unused token expires.
    token_ttl: Duration,
    /// Issues and verifies JSON web tokens; `None` if tokens are signed with the store's own secret.
    jwt: Option<jwt::Tokens>,
    /// When each token was used last.
    tokens: Mutex<HashMap<String, Instant>>,
    /// For each bcrypt hash, the password that matched it, as an HMAC with a key that only this process has.
    passwords: Mutex<HashMap<String, Tag>>,
    /// The random HMAC key of the password cache.
    key: Key,
    /// Limits the number of concurrent hashes.
    hash_permits: Arc<Semaphore>,
    /// Limits each host to one hash at a time.
    host_hash_permits: Shares,
}

/// The credentials that a client sends with a request.
#[derive(Clone)]
pub(super) struct Credentials {
    pub(super) from: SocketAddr,
    /// The `token` header, which gRPC clients send.
    token: Option<HeaderValue>,
    /// The `Authorization` header. It holds a token from a client of the JSON gateway, or a user name and
    /// password.
    authorization: Option<HeaderValue>,
    certificate: Option<Arc<ClientCertificate>>,
}

impl Credentials {
    /// Extracts the credentials from a request of the client at `from`.
    pub(super) fn new(from: SocketAddr, parts: &Parts) -> Credentials {
        Credentials {
            from,
            token: parts.headers.get("token").cloned(),
            authorization: parts.headers.get(AUTHORIZATION).cloned(),
            certificate: ClientCertificate::from_request(parts).cloned(),
        }
    }

    /// Returns the user name in the client's certificate, unless the client sends other credentials.
    pub(super) fn only_certificate_name(&self) -> Option<&str> {
        self.certificate_name().filter(|_| self.token.is_none() && self.authorization.is_none())
    }

    /// Returns the identity in the client's certificate.
    pub(super) fn identity(&self) -> Option<&CertificateIdentity> {
        self.certificate.as_ref().map(|certificate| &certificate.identity)
    }

    /// Returns the client as a worker host if it has a worker certificate. No token or password lifts the
    /// restrictions of such a certificate.
    pub(super) fn worker_host(&self) -> Option<WorkerHost<'_>> {
        Some(WorkerHost { host: self.certificate.as_ref()?.worker_host()?, from: self.from.ip() })
    }

    fn certificate_name(&self) -> Option<&str> {
        self.certificate.as_ref()?.name.as_deref()
    }

    /// Returns whether the client sent a user name and password.
    pub(super) fn has_password(&self) -> bool {
        self.password().is_some()
    }

    fn password(&self) -> Option<(String, String)> {
        self.authorization.as_ref()?.to_str().ok().and_then(parse_basic_auth)
    }
}

impl Authenticator {
    /// Creates an authenticator with empty caches.
    pub fn new(cost: u32, token_ttl: Duration, jwt: Option<jwt::Tokens>) -> Authenticator {
        Authenticator {
            cost,
            token_ttl,
            jwt,
            tokens: Mutex::default(),
            passwords: Mutex::default(),
            key: Key::new(HMAC_SHA256, &rand::random::<[u8; 32]>()),
            hash_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_HASHES)),
            host_hash_permits: Shares::new(1),
        }
    }

    /// Reads the JWT keys that `--auth-token` names, if any.
    ///
    /// # Errors
    /// A key cannot be used; the error names it.
    pub fn load_jwt_keys(settings: Option<&Jwt>) -> anyhow::Result<Option<jwt::Tokens>> {
        let Some(jwt) = settings else { return Ok(None) };
        let read = |path: &Option<PathBuf>| {
            let read = |path: &PathBuf| {
                fs::read(path).with_context(|| format!("--auth-token: cannot read {}", path.display()))
            };
            path.as_ref().map(read).transpose()
        };
        let public = read(&jwt.public_key)?;
        let private = read(&jwt.private_key)?;
        let tokens = jwt::Tokens::new(&jwt.method, public.as_deref(), private.as_deref(), jwt.ttl.as_secs());
        Ok(Some(tokens.context("--auth-token")?))
    }

    /// Waits for a permit to hash a password for the client at `from`.
    async fn acquire_hash_permit(&self, from: IpAddr) -> impl Send + 'static + use<> {
        // Acquire the host's permit first, so that a host with many requests queues behind itself. Neither
        // semaphore is ever closed.
        let host_permit = self.host_hash_permits.for_client(host(from)).acquire_owned().await;
        (Arc::clone(&self.hash_permits).acquire_owned().await, host_permit)
    }

    /// Hashes a new password for the client at `from`.
    ///
    /// # Errors
    /// The password cannot be hashed.
    pub(super) async fn hash(&self, from: IpAddr, password: String) -> anyhow::Result<String> {
        let _phase = slow::enter(Phase::Authenticate);
        let permit = self.acquire_hash_permit(from).await;
        let cost = self.cost;
        let hashing = tokio::task::spawn_blocking(move || {
            // Hold the permit until the hash is done, even if the client has disconnected.
            let _permit = permit;
            password::hash(&password, cost)
        });
        hashing.await?
    }

    /// Returns whether `password` is that of the user `name`, whose hash is `hash`, and records the result in
    /// the table of clients.
    pub(super) async fn log_in(&self, from: IpAddr, name: &str, password: &str, hash: Option<&str>) -> bool {
        let is_valid = self.verify_password(from, password, hash).await;
        if is_valid {
            request::set_user(name);
        } else {
            request::set_wrong_password(name, hash.is_some());
        }
        is_valid
    }

    /// Returns whether a password matches a hash. Without a hash the result is `false`, and the check takes
    /// just as long.
    async fn verify_password(&self, from: IpAddr, password: &str, hash: Option<&str>) -> bool {
        let is_cached = |hash: &str| {
            let passwords = self.passwords.lock();
            passwords
                .get(hash)
                .is_some_and(|tag| verify(&self.key, password.as_bytes(), tag.as_ref()).is_ok())
        };
        if hash.is_some_and(is_cached) {
            return true;
        }
        let _phase = slow::enter(Phase::Authenticate);
        let permit = self.acquire_hash_permit(from).await;
        let candidate = password.to_owned();
        let stored = hash.unwrap_or(DUMMY_HASH).to_owned();
        let checking = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            password::matches(&candidate, &stored)
        });
        let is_valid = checking.await.unwrap_or_default();
        if let Some(hash) = hash.filter(|_| is_valid) {
            let mut passwords = self.passwords.lock();
            if passwords.len() >= CACHE_CAPACITY {
                passwords.clear();
            }
            passwords.insert(hash.to_owned(), sign(&self.key, password.as_bytes()));
        }
        is_valid
    }

    /// Issues a token for a user whose password has been verified.
    ///
    /// # Errors
    /// Fails if the user no longer exists, or this member can only verify tokens.
    pub(super) fn issue_token(&self, users: &Users, name: &str) -> Result<String, UserRefusal> {
        match &self.jwt {
            None => users.token(name, unix_s()),
            Some(jwt) => jwt.issue(users, name, unix_s()).ok_or(UserRefusal::NoTokens),
        }
    }

    /// Verifies a token and returns the user to whom it was issued.
    fn verify_token(
        &self,
        shared: &SharedState,
        token: &str,
        is_in_use: bool,
    ) -> Result<String, UserRefusal> {
        if let Some(jwt) = &self.jwt {
            return jwt.check(&shared.users(), token);
        }
        let claims = shared.users().check_token(token).ok_or(UserRefusal::InvalidToken)?;
        if is_in_use {
            return Ok(claims.name);
        }
        let mut last_used = self.tokens.lock();
        let now = now();
        let ttl = self.token_ttl;
        let is_current = match last_used.get(token) {
            Some(last) => now.duration_since(*last) < ttl,
            // Another member issued the token, or it was evicted from the cache.
            None => unix_s().abs_diff(claims.issued_s) < ttl.as_secs(),
        };
        if !is_current {
            last_used.remove(token);
            return Err(UserRefusal::InvalidToken);
        }
        if last_used.len() >= CACHE_CAPACITY {
            last_used.retain(|_, last| now.duration_since(*last) < ttl);
        }
        if last_used.len() < CACHE_CAPACITY {
            last_used.insert(token.to_owned(), now);
        }
        Ok(claims.name)
    }
}

/// Returns the current Unix time in seconds.
pub(super) fn unix_s() -> u64 {
    u64::try_from(now_ns() / SECOND_NS).unwrap_or_default()
}

impl Authenticator {
    /// Returns the client's v3 user name. It is empty if the client sends no credentials or authentication is
    /// disabled.
    ///
    /// # Errors
    /// Returns [`UserRefusal::InvalidToken`].
    pub(super) fn v3_user(
        &self,
        shared: &SharedState,
        credentials: &Credentials,
    ) -> Result<String, UserRefusal> {
        self.v3_user_of_stream(shared, credentials, false)
    }

    /// Returns the v3 user name of a stream's client. `is_in_use` means that a stream that was opened with
    /// this token is still open. The idle timeout does not apply then, but the token can still become invalid
    /// for any other reason.
    pub(super) fn v3_user_of_stream(
        &self,
        shared: &SharedState,
        credentials: &Credentials,
        is_in_use: bool,
    ) -> Result<String, UserRefusal> {
        if !shared.is_v3_auth_enabled() {
            return Ok(String::new());
        }
        // Clients of the JSON gateway send the token in `Authorization`. If that header holds a user name and
        // password, they are meant for the v2 API, because a snapshot also requires the v2 root user.
        let authorization = || credentials.authorization.as_ref().filter(|_| !credentials.has_password());
        if let Some(token) = credentials.token.as_ref().or_else(authorization) {
            let token = token.to_str().map_err(|_| UserRefusal::InvalidToken)?;
            let name =
                self.verify_token(shared, token.strip_prefix("Bearer ").unwrap_or(token), is_in_use)?;
            request::set_user(&name);
            return Ok(name);
        }

        // A client that also sends a password is recorded under that password's user.
        if let Some(name) = credentials.only_certificate_name() {
            request::set_user(name);
        }
        Ok(credentials.certificate_name().unwrap_or_default().to_owned())
    }

    /// Returns the v3 user that matches the user name and password of a v2 request, if any.
    pub(super) async fn v3_user_by_password(
        &self,
        shared: &SharedState,
        credentials: &Credentials,
    ) -> Option<String> {
        let (name, password) = credentials.password()?;
        let hash = |users: &Users| users.users.get(&name).map(|user| user.password.clone());
        let hash = hash(&shared.users()).filter(|hash| !hash.is_empty());
        self.log_in(credentials.from.ip(), &name, &password, hash.as_deref()).await.then_some(name)
    }

    /// Authenticates a client of the v2 API. Call this only while v2 authentication is enabled.
    pub(super) async fn v2_client(&self, shared: &SharedState, credentials: &Credentials) -> V2Client {
        if credentials.authorization.is_none() {
            let Some(name) = credentials.certificate_name() else { return V2Client::Guest };
            let user = shared.v2_user(name);
            return user.inspect(|_| request::set_user(name)).map_or(V2Client::Guest, V2Client::User);
        }
        let Some((name, password)) = credentials.password() else { return V2Client::InvalidCredentials };
        let user = shared.v2_user(&name);
        let hash = user.as_ref().map(|user| &*user.password);
        let is_valid = self.log_in(credentials.from.ip(), &name, &password, hash).await;
        user.filter(|_| is_valid).map_or(V2Client::InvalidCredentials, V2Client::User)
    }
}

/// The result of authenticating a client of the v2 API.
pub(super) enum V2Client {
    /// The client sent no credentials.
    Guest,
    User(users::V2User),
    /// The client sent a wrong password or an unknown user name.
    InvalidCredentials,
}

/// Parses the user name and password from an HTTP basic authentication header.
fn parse_basic_auth(header: &str) -> Option<(String, String)> {
    let (scheme, credentials) = header.split_once(' ')?;
    let credentials =
        BASE64.decode(credentials.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    let credentials = String::from_utf8(credentials).ok()?;
    let (name, password) = credentials.split_once(':')?;
    Some((name.to_owned(), password.to_owned()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::net::Ipv4Addr;
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    const HOST: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

    #[test]
    fn basic_authentication_has_a_name_and_any_password() {
        let credentials = |name: &str, password: &str| Some((name.to_owned(), password.to_owned()));
        assert_eq!(parse_basic_auth("Basic cm9vdDpzZWM6cmV0"), credentials("root", "sec:ret"));
        assert_eq!(parse_basic_auth("basic cm9vdDo="), credentials("root", ""));
        for other in ["Bearer cm9vdDo=", "Basic", "Basic !", "Basic cm9vdA=="] {
            assert_eq!(parse_basic_auth(other), None, "{other}");
        }
    }

    #[tokio::test]
    async fn only_correct_passwords_are_cached() {
        let auth = Authenticator::new(4, Duration::from_secs(300), None);
        let hash = auth.hash(HOST, "secret".to_owned()).await.unwrap();
        assert!(!auth.verify_password(HOST, "guess", Some(&hash)).await && auth.passwords.lock().is_empty());
        assert!(auth.verify_password(HOST, "secret", Some(&hash)).await && auth.passwords.lock().len() == 1);
        assert!(
            auth.verify_password(HOST, "secret", Some(&hash)).await
                && !auth.verify_password(HOST, "guess", Some(&hash)).await
        );
        assert!(!auth.verify_password(HOST, "secret", None).await);
    }

    #[tokio::test]
    async fn host_that_guesses_passwords_does_not_block_other_hosts() {
        let auth = Authenticator::new(4, Duration::from_secs(300), None);
        let guessing = auth.acquire_hash_permit(HOST).await;
        let mut cx = Context::from_waker(Waker::noop());
        assert!(
            pin!(auth.acquire_hash_permit(HOST)).as_mut().poll(&mut cx).is_pending(),
            "the same host's next guess must wait"
        );
        assert!(pin!(auth.acquire_hash_permit(Ipv4Addr::LOCALHOST.into())).as_mut().poll(&mut cx).is_ready());
        drop(guessing);
        assert!(pin!(auth.acquire_hash_permit(HOST)).as_mut().poll(&mut cx).is_ready());
    }

    #[test]
    fn dummy_hash_is_a_valid_bcrypt_hash() {
        assert!(bcrypt::verify("any", DUMMY_HASH).is_ok());
    }
}
