//! Lists and changes the members.

use etcd_proto::etcdserverpb::{
    MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
    MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest,
    MemberUpdateResponse,
};

use super::{Client, unary::Route};
use crate::ClientError;

impl Client {
    /// The store's members.
    ///
    /// # Errors
    /// As [`Client::range`].
    pub async fn member_list(&self, request: MemberListRequest) -> Result<MemberListResponse, ClientError> {
        self.unary(Route::Read, "/etcdserverpb.Cluster/MemberList", &request).await
    }

    /// Adds a member, which is to be started afterwards: one that votes, or a learner.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn member_add(&self, request: MemberAddRequest) -> Result<MemberAddResponse, ClientError> {
        self.unary(Route::Write, "/etcdserverpb.Cluster/MemberAdd", &request).await
    }

    /// Removes a member. Its id never comes back.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn member_remove(
        &self,
        request: MemberRemoveRequest,
    ) -> Result<MemberRemoveResponse, ClientError> {
        self.unary(Route::Write, "/etcdserverpb.Cluster/MemberRemove", &request).await
    }

    /// Changes where the other members reach a member.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn member_update(
        &self,
        request: MemberUpdateRequest,
    ) -> Result<MemberUpdateResponse, ClientError> {
        self.unary(Route::Write, "/etcdserverpb.Cluster/MemberUpdate", &request).await
    }

    /// Lets a learner vote that has caught up.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn member_promote(
        &self,
        request: MemberPromoteRequest,
    ) -> Result<MemberPromoteResponse, ClientError> {
        self.unary(Route::Write, "/etcdserverpb.Cluster/MemberPromote", &request).await
    }
}
