//! Obtains (`Authenticate`) and caches the token that the v3 client sends with every call when authentication
//! is enabled.

use etcd_proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use hyper::header::HeaderValue;
use tokio::sync::Mutex;
use tonic::{Code, Response, Status, metadata::AsciiMetadataValue};

/// A user's credentials and the cached token.
pub(super) struct TokenLogin {
    /// The request for a new token, or `None` if the caller has supplied the token.
    credentials: Option<AuthenticateRequest>,
    token: Mutex<LoginToken>,
}

enum LoginToken {
    /// No token has been requested yet, or the last one was invalidated.
    Unknown,
    /// The store does not support authentication, or has it disabled.
    NotRequired,
    Known(HeaderValue),
}

impl TokenLogin {
    pub(super) fn new(name: String, password: String) -> Self {
        let credentials = Some(AuthenticateRequest { name, password });
        Self { credentials, token: Mutex::new(LoginToken::Unknown) }
    }

    /// Uses a token that was issued elsewhere, and so cannot be renewed.
    pub(super) fn with_token(mut token: HeaderValue) -> Self {
        token.set_sensitive(true);
        Self { credentials: None, token: Mutex::new(LoginToken::Known(token)) }
    }

    /// Returns the token, or `None` if the store requires none. Calls `authenticate` if nothing is cached.
    pub(super) async fn token<F>(
        &self,
        authenticate: impl FnOnce(AuthenticateRequest) -> F,
    ) -> Result<Option<HeaderValue>, Status>
    where
        F: Future<Output = Result<Response<AuthenticateResponse>, Status>>,
    {
        let mut token = self.token.lock().await;
        if matches!(*token, LoginToken::Unknown)
            && let Some(credentials) = &self.credentials
        {
            *token = Self::parse_response(authenticate(credentials.clone()).await)?;
        }
        Ok(match &*token {
            LoginToken::Known(value) => Some(value.clone()),
            LoginToken::Unknown | LoginToken::NotRequired => None,
        })
    }

    fn parse_response(
        response: Result<Response<AuthenticateResponse>, Status>,
    ) -> Result<LoginToken, Status> {
        match response {
            Ok(response) => {
                let token = HeaderValue::try_from(response.into_inner().token);
                let mut token = token.map_err(|error| Status::internal(format!("invalid token: {error}")))?;
                token.set_sensitive(true);
                Ok(LoginToken::Known(token))
            }
            Err(error) if is_auth_disabled(&error) => Ok(LoginToken::NotRequired),
            Err(error) => Err(error),
        }
    }

    /// Returns whether `error` suggests that authentication was enabled after the store had reported it as
    /// disabled. Without a token, the store identifies the client by the name in its certificate, and denies
    /// what that user may not do.
    pub(super) async fn may_now_be_required(&self, error: &Status) -> bool {
        error.code() == Code::PermissionDenied && matches!(*self.token.lock().await, LoginToken::NotRequired)
    }

    /// Discards the cached token, so that the next call authenticates again.
    pub(super) async fn invalidate(&self) {
        if self.credentials.is_some() {
            *self.token.lock().await = LoginToken::Unknown;
        }
    }
}

fn is_auth_disabled(error: &Status) -> bool {
    error.code() == Code::Unimplemented || error.message().contains("authentication is not enabled")
}

/// Returns whether the store requests the credentials of a v2 user, as it does when only v2
/// authentication is enabled. etcd would reject them as an invalid token, so they are sent only on request.
pub(super) fn wants_v2_root(error: &Status) -> bool {
    error.code() == Code::PermissionDenied && error.message().contains("the v2 API has users")
}

impl crate::Client {
    /// Returns the client's basic authentication header as gRPC metadata.
    pub(super) fn basic_auth_metadata(&self) -> Option<AsciiMetadataValue> {
        self.authorization.as_ref()?.to_str().ok()?.parse().ok()
    }
}

/// Returns whether `error` calls for a new token. A token becomes invalid after some minutes, when the member
/// that issued it stops, and when users change. Just after authentication is enabled, the store reports an
/// empty user name instead.
pub(super) fn wants_new_token(error: &Status) -> bool {
    let message = error.message();
    error.code() == Code::Unauthenticated
        || message.contains("revision of auth store is old")
        || message.contains("user name is empty")
}
