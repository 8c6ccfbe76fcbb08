//! Follows one request through the handlers, and counts it for its client.
//!
//! The request's state is a task-local value. The code that learns its user lies many calls below the
//! connection, and an argument would take space in each future on the way. Outside a request, the functions
//! of this module do nothing.

use std::cell::RefCell;
use std::sync::Arc;

use hyper::HeaderMap;
use smol_str::SmolStr;

use super::ConnectedClient;
use super::slow::Timer;
use crate::api::context::ApiContext;
use crate::client::clients::ClientId;

tokio::task_local! {
    static CURRENT: RefCell<ObservedRequest>;
}

/// A request in progress. It is counted when it is dropped, so also if its client has given up.
pub(in crate::api) struct ObservedRequest {
    client: Arc<ConnectedClient>,
    login: Login,
    /// `None` once a response stream has taken it. It is boxed, because each poll moves the task-local value
    /// twice.
    timer: Option<Box<Timer>>,
}

#[derive(Clone)]
enum Login {
    None,
    User(SmolStr),
    /// A password was wrong. It may still be right for the other API.
    Failed {
        name: SmolStr,
        is_user: bool,
    },
}

impl ObservedRequest {
    pub(in crate::api) fn new(api: &ApiContext, client: &Arc<ConnectedClient>, headers: &HeaderMap) -> Self {
        client.note_program(headers);
        // With authentication, the connection is listed once its user is known.
        if !api.has_authentication() {
            client.list(None);
        }
        let timer = Box::new(Timer::start(Arc::clone(client), api.slow));
        ObservedRequest { client: Arc::clone(client), login: Login::None, timer: Some(timer) }
    }

    /// Makes this the current request while `handler` runs.
    pub(in crate::api) fn scope<F: Future>(self, handler: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(RefCell::new(self), handler)
    }
}

impl Drop for ObservedRequest {
    fn drop(&mut self) {
        if let Login::Failed { name, is_user } = &self.login {
            self.client.refuse_login(name, *is_user);
        } else {
            self.client.list(None);
            self.client.count_request();
        }
    }
}

fn with_current<T>(access: impl FnOnce(&mut ObservedRequest) -> T) -> Option<T> {
    CURRENT.try_with(|request| access(&mut request.borrow_mut())).ok()
}

pub(super) fn with_timer<T>(access: impl FnOnce(&mut Timer) -> T) -> Option<T> {
    with_current(|request| request.timer.as_deref_mut().map(access)).flatten()
}

/// Takes the timer of the current request, for a response that is built after the handler has returned.
pub(in crate::api) fn take_timer() -> Option<Box<Timer>> {
    with_current(|request| request.timer.take()).flatten()
}

/// Returns the client of the current request.
pub(in crate::api) fn client() -> Option<Arc<ClientId>> {
    with_current(|request| request.client.id())
}

/// Returns the user as which the current request has authenticated.
pub(in crate::api) fn user() -> Option<SmolStr> {
    with_current(|request| if let Login::User(name) = &request.login { Some(name.clone()) } else { None })?
}

/// Makes `work`, which outlives the current request, another request of the same client and user.
pub(in crate::api) fn follow_up<F: Future>(work: F) -> impl Future<Output = F::Output> {
    let follow_up = with_current(|request| ObservedRequest {
        client: Arc::clone(&request.client),
        login: request.login.clone(),
        timer: None,
    });
    async move {
        match follow_up {
            Some(request) => request.scope(work).await,
            None => work.await,
        }
    }
}

/// Records that the current request has authenticated as the user `name`.
pub(in crate::api) fn set_user(name: &str) {
    with_current(|request| {
        request.client.list(Some(name));
        request.login = Login::User(name.into());
    });
}

/// Records that the current request has sent a wrong password for `name`. `is_user` tells whether such a user
/// exists.
pub(in crate::api) fn set_wrong_password(name: &str, is_user: bool) {
    with_current(|request| {
        if matches!(request.login, Login::None | Login::Failed { is_user: false, .. }) {
            request.login = Login::Failed { name: name.into(), is_user };
        }
    });
}
