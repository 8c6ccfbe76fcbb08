//! The client of the v2 authentication API (`/v2/auth`). Its users and roles are separate from those of the
//! v3 API.

use hyper::Method;
use serde_json::Value;

use super::{
    Client, ClientError,
    call::{CallBody, HttpCall, decode, http_error},
};

/// A request to the v2 authentication API.
#[derive(Debug, Clone, PartialEq)]
pub enum UsersRequest {
    /// Reads users, roles or the authentication status.
    Get,
    /// Creates or updates a user or role with these fields, or enables authentication.
    Put(Value),
    /// Removes a user or role, or disables authentication.
    Delete,
}

impl Client {
    /// Sends a request to `/v2/auth`. `path` is `["users"]`, `["users", NAME]`, `["roles"]`,
    /// `["roles", NAME]` or `["enable"]`. Returns the JSON response, or `null` if the body is empty.
    ///
    /// # Errors
    /// Returns [`ClientError::Http`] with the store's message: 401 if the request needs root, 404 for an
    /// unknown user or role, or 409 for a conflict with the current state. [`ClientError::Unanswered`] if the
    /// outcome is unknown.
    pub async fn v2_users(&self, path: &[&str], request: UsersRequest) -> Result<Value, ClientError> {
        let (method, body) = match request {
            UsersRequest::Get => (Method::GET, None),
            UsersRequest::Put(Value::Null) => (Method::PUT, None),
            UsersRequest::Put(fields) => (Method::PUT, Some(CallBody::json(fields.to_string()))),
            UsersRequest::Delete => (Method::DELETE, None),
        };
        let mut full_path = "/v2/auth".to_owned();
        for name in path {
            full_path.push('/');
            full_path.extend(percent_encoding::utf8_percent_encode(name, percent_encoding::NON_ALPHANUMERIC));
        }
        let call = HttpCall { method, path: full_path, body };
        let (endpoint, response) = if call.method == Method::GET {
            self.send_with_failover(&call, self.exchange_timeout()).await?
        } else {
            self.send_at_most_once(&call, self.exchange_timeout()).await?
        };
        if (200..300).contains(&response.status) && response.body.is_empty() {
            return Ok(Value::Null);
        }
        if !(200..300).contains(&response.status) {
            return Err(http_error(endpoint, &response));
        }
        decode(endpoint, &response, "the response of the authentication API")
    }
}
