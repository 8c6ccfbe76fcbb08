//! The token that a store with users wants to see in every call (`Authenticate`).

use etcd_proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use hyper::header::HeaderValue;
use tokio::sync::Mutex;
use tonic::{Code, Response, Status, metadata::AsciiMetadataValue};

/// A user, and the token that the store gave for the password.
pub(super) struct TokenLogin {
    name: String,
    password: String,
    token: Mutex<LoginToken>,
}

enum LoginToken {
    /// The store was not asked, or has refused the last one.
    Unknown,
    /// The store wants none: it has no users, or they are not enabled.
    Needless,
    Known(HeaderValue),
}

impl TokenLogin {
    pub(super) fn new(name: String, password: String) -> Self {
        Self { name, password, token: Mutex::new(LoginToken::Unknown) }
    }

    /// The token, if the store wants one. Asks for it with `authenticate` if it is not known.
    pub(super) async fn token<F>(
        &self,
        authenticate: impl FnOnce(AuthenticateRequest) -> F,
    ) -> Result<Option<HeaderValue>, Status>
    where
        F: Future<Output = Result<Response<AuthenticateResponse>, Status>>,
    {
        let mut token = self.token.lock().await;
        if matches!(*token, LoginToken::Unknown) {
            let request = AuthenticateRequest { name: self.name.clone(), password: self.password.clone() };
            *token = Self::read(authenticate(request).await)?;
        }
        Ok(match &*token {
            LoginToken::Known(value) => Some(value.clone()),
            LoginToken::Unknown | LoginToken::Needless => None,
        })
    }

    fn read(answer: Result<Response<AuthenticateResponse>, Status>) -> Result<LoginToken, Status> {
        match answer {
            Ok(answer) => {
                let token = HeaderValue::try_from(answer.into_inner().token);
                let mut token = token.map_err(|error| Status::internal(format!("the token: {error}")))?;
                token.set_sensitive(true);
                Ok(LoginToken::Known(token))
            }
            Err(error) if is_needless(&error) => Ok(LoginToken::Needless),
            Err(error) => Err(error),
        }
    }

    /// Whether the store may have users since it was asked for a token, and said that it has none. It takes a client with a certificate for
    /// the user of that name, and refuses what that user may not do.
    pub(super) async fn may_be_wanted_now(&self, error: &Status) -> bool {
        error.code() == Code::PermissionDenied && matches!(*self.token.lock().await, LoginToken::Needless)
    }

    /// Asks again before the next call.
    pub(super) async fn forget(&self) {
        *self.token.lock().await = LoginToken::Unknown;
    }
}

fn is_needless(error: &Status) -> bool {
    error.code() == Code::Unimplemented || error.message().contains("authentication is not enabled")
}

/// Whether the store wants the name and password of the v2 API's root, as it does where that API alone has users. An etcd would take them
/// for a wrong token, so only who asks for them gets to see them.
pub(super) fn wants_v2_root(error: &Status) -> bool {
    error.code() == Code::PermissionDenied && error.message().contains("the v2 API has users")
}

impl crate::Client {
    /// Its name and password, as a call of gRPC has them.
    pub(super) fn login_of_v2(&self) -> Option<AsciiMetadataValue> {
        self.authorization.as_ref()?.to_str().ok()?.parse().ok()
    }
}

/// Whether the store answered that it wants another token. A token ends after some minutes, with the member that gave it, and
/// when users change; a store whose users were just enabled says that the name is empty.
pub(super) fn wants_new_token(error: &Status) -> bool {
    let message = error.message();
    error.code() == Code::Unauthenticated
        || message.contains("revision of auth store is old")
        || message.contains("user name is empty")
}
