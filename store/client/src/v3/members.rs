//! The v3 client's calls to the `Cluster` service, which lists and changes the store's members.

use etcd_proto::etcdserverpb::{
    MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
    MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest,
    MemberUpdateResponse,
};

use super::{Client, unary::Route};
use crate::ClientError;

impl Client {
    /// Lists the store's members.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::range`].
    pub async fn member_list(&self, request: MemberListRequest) -> Result<MemberListResponse, ClientError> {
        let route = if request.linearizable { Route::Read } else { Route::LocalRead };
        self.unary(route, "/etcdserverpb.Cluster/MemberList", &request).await
    }

    /// Adds a voting member or a learner. Start the new member afterwards.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::put`].
    pub async fn member_add(&self, request: MemberAddRequest) -> Result<MemberAddResponse, ClientError> {
        self.unary(Route::Write, "/etcdserverpb.Cluster/MemberAdd", &request).await
    }

    /// Removes a member. Its ID is never reused.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::put`].
    pub async fn member_remove(
        &self,
        request: MemberRemoveRequest,
    ) -> Result<MemberRemoveResponse, ClientError> {
        self.unary(Route::Write, "/etcdserverpb.Cluster/MemberRemove", &request).await
    }

    /// Changes a member's peer URLs.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::put`].
    pub async fn member_update(
        &self,
        request: MemberUpdateRequest,
    ) -> Result<MemberUpdateResponse, ClientError> {
        self.unary(Route::Write, "/etcdserverpb.Cluster/MemberUpdate", &request).await
    }

    /// Promotes a learner that has caught up to a voting member.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::put`].
    pub async fn member_promote(
        &self,
        request: MemberPromoteRequest,
    ) -> Result<MemberPromoteResponse, ClientError> {
        self.unary(Route::Write, "/etcdserverpb.Cluster/MemberPromote", &request).await
    }
}
