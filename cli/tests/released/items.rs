//! The public items of all releases. This file does not compile if one is gone. `record-items` writes it.
#![allow(unused_imports, reason = "that they can be imported is the test")]

use serde::{Serialize, de::DeserializeOwned as Deserialize};
use std::{error::Error, fmt::Debug, fmt::Display, hash::Hash, str::FromStr};

/// `has!(module: use ITEMS;)`, or
/// `has!(Type: impl TRAITS; fn METHODS_AND_CONSTANTS; let FIELDS; match VARIANTS;)`.
macro_rules! has {
    ($($path:ident)::+: use $($item:ident)+;) => {
        const _: () = { use $($path)::+::{$($item,)+}; };
    };
    ($($path:ident)::+: $(impl $($bound:ident)+;)? $(fn $($method:ident)+;)? $(let $($field:tt),+;)?
        $(match $($variant:ident $({$($inner:tt)+})?)+;)?) => {
        const _: fn(&$($path)::+) = |value| {
            use $($path)::+ as Type;
            fn implements<T: $($($bound +)+)? Sized>(_: &T) {}
            implements(value);
            $($(let _ = Type::$method;)+)?
            $($(let _ = &value.$field;)+)?
            #[allow(clippy::unneeded_wildcard_pattern, reason = "each field must exist")]
            {
                $($(let _ = matches!(value, Type::$variant { $($($inner: _,)+)? .. });)+)?
            }
        };
    };
}

has! { pki: use InputError Problem api certinfo cluster disk duration host identity inspect issue key
    kubernetes profile renew request revoke serial signing_request usage; }
has! { pki::InputError: impl Clone Debug Display Eq Error PartialEq Send Sync; match Field{file field problem}
    Syntax{file line column why}; }
has! { pki::Problem: impl Clone Debug Display Eq Error PartialEq Send Sync; match BackdateTooLong
    BadEmail{text} Control Duration{0} EmptySubject Host{0} KeyAlgorithm{algorithm} KeySize{algorithm size
    sizes} Missing{hint} NoUsages OnlyForCa PathLength Range{value max} SecondValue UnknownProfile{known}
    UnknownUsage{name known} Unknown{known} Unsupported{hint} WrongType{expected found} ZeroDuration; }
has! { pki::api: use ApiError Envelope; }
has! { pki::api::ApiError: impl Clone Debug Display Eq Error PartialEq Send Sync; match Empty{file}
    Failed{file messages} NotPem{file field label} Nothing{file} Syntax{file why} Unsupported{file field}; }
has! { pki::api::Envelope: impl Clone Debug Default Eq PartialEq Send Sync; fn parse to_json; let cert, csr,
    key; }
has! { pki::certinfo: use CertInfo; }
has! { pki::certinfo::CertInfo: impl Clone Debug Eq PartialEq Send Serialize Sync; fn from_pem; }
has! { pki::cluster: use ClusterError ClusterSpec EXPIRY Identity LEAVES common_name file_names leaf
    leaf_of_host make_ca make_ca_called make_leaves; }
has! { pki::cluster::ClusterError: impl Debug Display Error Send Sync; match Issue{name source} Key{0}
    Kubernetes{name source} NoHosts Random{0}; }
has! { pki::cluster::ClusterSpec: impl Clone Debug Eq PartialEq Send Sync; let expiry, hosts, key; }
has! { pki::cluster::Identity: impl Debug Send Sync; fn files; let cert_pem, key_pem, name, warnings; }
has! { pki::disk: use Access DiskError File create_dir existing read read_from write_all; }
has! { pki::disk::Access: impl Clone Copy Debug Eq PartialEq Send Sync; match Public Secret; }
has! { pki::disk::DiskError: impl Debug Display Error Send Sync; match Exists{paths} Io{path action source}
    TooLarge{path}; }
has! { pki::disk::File: impl Clone Debug Eq PartialEq Send Sync; let access, contents, path; }
has! { pki::duration: use DurationError format parse; }
has! { pki::duration::DurationError: impl Clone Debug Display Eq Error PartialEq Send Sync; match Empty
    Negative{text} NoUnit{text} Syntax{text} TooLong{text} UnknownUnit{text unit}; }
has! { pki::host: use Host HostError HostProblem; }
has! { pki::host::Host: impl Clone Debug Display Eq Ord PartialEq PartialOrd Send Sync; fn parse; match Dns{0}
    Email{0} Ip{0} Uri{0}; }
has! { pki::host::HostError: impl Clone Debug Display Eq Error PartialEq Send Sync; let host, why; }
has! { pki::host::HostProblem: impl Clone Debug Display Eq Error PartialEq Send Sync; match BadAddress
    BadEmail BadLabel{label} BadUri Blank Brackets Colon Empty NotAscii Slash TooLong TrailingDot Wildcard; }
has! { pki::identity: use CertificateIdentity HostId HostIdentity IdentityError KeyHash Revocation; }
has! { pki::identity::CertificateIdentity: impl Clone Debug Eq PartialEq Send Sync; fn from_der from_pem
    revocations; let host, key; }
has! { pki::identity::HostId: impl Clone Copy Debug Deserialize Display Eq FromStr Hash Ord PartialEq
    PartialOrd Send Serialize Sync; fn as_bytes from_bytes random; }
has! { pki::identity::HostIdentity: impl Clone Debug Eq PartialEq Send Sync; fn uri; let addresses, id,
    is_node; }
has! { pki::identity::IdentityError: impl Clone Debug Display Eq Error PartialEq Send Sync; match Certificate
    Several Text{text expected} Uri{0}; }
has! { pki::identity::KeyHash: impl Clone Copy Debug Deserialize Display Eq FromStr Hash Ord PartialEq
    PartialOrd Send Serialize Sync; }
has! { pki::identity::Revocation: impl Clone Copy Debug Deserialize Display Eq FromStr Hash Ord PartialEq
    PartialOrd Send Serialize Sync; match Host{0} Key{0}; }
has! { pki::inspect: use Certificate InspectError Item Key Request Status parse; }
has! { pki::inspect::Certificate: impl Clone Debug Eq PartialEq Send Serialize Sync; fn belongs_to request
    signed_by; let ca, days_left, issuer, key, names, not_after, not_before, path_length, self_signed, serial,
    signature, status, subject, usages; }
has! { pki::inspect::InspectError: impl Clone Debug Display Eq Error PartialEq Send Sync; match Damaged{file
    number why} Key{0} Nothing{file}; }
has! { pki::inspect::Item: impl Clone Debug Eq PartialEq Send Serialize Sync; match Certificate{0}
    PrivateKey{0} Request{0}; }
has! { pki::inspect::Key: impl Clone Debug Eq PartialEq Send Serialize Sync; let key; }
has! { pki::inspect::Request: impl Clone Debug Eq PartialEq Send Serialize Sync; fn belongs_to; let key,
    names, signature_valid, subject; }
has! { pki::inspect::Status: impl Clone Copy Debug Eq PartialEq Send Serialize Sync; match Expired NotYetValid
    Valid; }
has! { pki::issue: use Authority IssueError Issued Warning csr self_signed self_signed_server; }
has! { pki::issue::Authority: impl Debug Send Sync; fn issue issue_for new revoke revoke_serials sign; }
has! { pki::issue::IssueError: impl Clone Debug Display Eq Error PartialEq Send Sync; match
    BadCertificate{file why} Build{0} CaNotGranted{file} ExpiryTooLong IssuerName{file why} KeyMismatch{file
    cert_kind key_file key_kind} Key{0} MayNotSign{file} NoCertificate{file} NoUsages NotCa{file}
    NotValidNow{file from to now} OtherExtension{file oid} PathLength{file} SelfCheck{0}; }
has! { pki::issue::Issued: impl Clone Debug Eq PartialEq Send Sync; let cert_pem, csr_pem, warnings; }
has! { pki::issue::Warning: impl Clone Debug Display Eq Error PartialEq Send Sync; match CaHosts
    CaNotForServers{file} NoHosts OutlivesCa{not_after ca_not_after}; }
has! { pki::key: use Curve KeyError KeyKind KeySpec PrivateKey RsaSize; }
has! { pki::key::Curve: impl Clone Copy Debug Eq PartialEq Send Sync; match P256 P384 P521; }
has! { pki::key::KeyError: impl Clone Debug Display Eq Error PartialEq Send Sync; match Encrypted{file}
    Generate{spec why} NoKey{file} Pem{file why} Unusable{file why}; }
has! { pki::key::KeyKind: impl Clone Debug Display Eq PartialEq Send Sync; match Ecdsa{bits} Ed25519
    Other{oid} Rsa{bits}; }
has! { pki::key::KeySpec: impl Clone Copy Debug Eq PartialEq Send Sync; fn kind new; match Ecdsa{0} Ed25519
    Rsa{0}; }
has! { pki::key::PrivateKey: impl Debug Send Sync; fn from_pem generate kind public_key to_pem; }
has! { pki::key::RsaSize: impl Clone Copy Debug Eq PartialEq Send Sync; match Bits2048 Bits3072 Bits4096; }
has! { pki::kubernetes: use API_NAMES AUTHORITIES Authorities KubernetesSpec Made NAMES Node SERVICE_ACCOUNT
    make_authorities make_control_plane make_nodes; }
has! { pki::kubernetes::Authorities: impl Debug Send Sync; let cluster, cluster_pem, front_proxy; }
has! { pki::kubernetes::KubernetesSpec: impl Clone Debug Eq PartialEq Send Sync; let api_url, nodes, servers,
    service; }
has! { pki::kubernetes::Made: impl Debug Default Send Sync; fn extend; let files, warnings; }
has! { pki::kubernetes::Node: impl Clone Debug Eq PartialEq Send Sync; let address, name; }
has! { pki::profile: use BACKDATE CaConstraint Config Profile; }
has! { pki::profile::CaConstraint: impl Clone Copy Debug Eq PartialEq Send Sync; let max_path_len; }
has! { pki::profile::Config: impl Clone Debug Eq PartialEq Send Sync; fn parse parse_with_notes profile; }
has! { pki::profile::Profile: impl Clone Debug Default Eq PartialEq Send Sync; let backdate, ca, crl_url,
    expiry, usages; }
has! { pki::renew: use renew; }
has! { pki::request: use CA_EXPIRY CaOptions CertRequest Subject; }
has! { pki::request::CaOptions: impl Clone Debug Default Eq PartialEq Send Sync; let backdate, constraint,
    expiry; }
has! { pki::request::CertRequest: impl Clone Debug Eq PartialEq Send Sync; fn parse parse_and_count
    parse_with_notes require_no_ca require_subject; let ca, hosts, key, subject; }
has! { pki::request::Subject: impl Clone Debug Default Eq PartialEq Send Sync; fn common_name is_empty; let
    common_name, country, email, locality, organization, organizational_unit, serial_number, state; }
has! { pki::revoke: use BadSerial Named RevokeError SerialList; }
has! { pki::revoke::BadSerial: impl Debug Display Error Send Sync; }
has! { pki::revoke::RevokeError: impl Debug Display Error Send Sync; match Issue{0} List{file why}
    OtherCa{file ca} Sign{ca why}; }
has! { pki::revoke::SerialList: impl Clone Debug Eq PartialEq Send Sync; fn parse; }
has! { pki::serial: use NoRandomness Serial; }
has! { pki::serial::NoRandomness: impl Debug Display Error Send Sync; }
has! { pki::serial::Serial: impl Clone Copy Debug Eq PartialEq Send Sync; fn as_bytes from_bytes random
    to_decimal; }
has! { pki::signing_request: use SigningRequest SigningRequestError; }
has! { pki::signing_request::SigningRequest: impl Clone Debug Send Sync; fn from_pem; let hosts; }
has! { pki::signing_request::SigningRequestError: impl Clone Debug Display Eq Error PartialEq Send Sync; match
    Damaged{file why} Nothing{file} Signature{file} Unwritable{file what}; }
has! { pki::usage: use CLIENT_AUTH SERVER_AUTH Usages extended_name key_usage_name names; }
has! { pki::usage::Usages: impl Clone Debug Default Eq PartialEq Send Sync; fn add is_empty; let extended,
    key; }
has! { store_client: use Alarm AnyCertificate Client ClientError Config DeleteOptions FromFiles GetOptions
    Health Identity Member Node Printable PutOptions REJECTED_METADATA Response Revocations ServerCheck
    ServerVerifier TlsFiles UsersRequest connect_any escape_path json open_tunnel peer_urls pem printable
    trust v3 without_login; }
has! { store_client::Alarm: impl Clone Debug Deserialize Eq Ord PartialEq PartialOrd Send Sync; let alarm,
    member, text; }
has! { store_client::AnyCertificate: impl Debug Send Sync; fn new; }
has! { store_client::Client: impl Clone Debug Send Sync; fn add_member delete endpoints get health identity
    ignores_client_ca leader members new post presented_certificates put raw_get remove_member revocations
    revoke through update_member v2_users version watch_once with_endpoints with_keys_at; }
has! { store_client::ClientError: impl Clone Debug Display Eq Error PartialEq Send Sync; fn api_code
    is_compacted is_key_not_found is_lease_not_found is_member_local is_member_not_found is_permission_denied
    is_unavailable is_wrong_password rpc_code; match Api{code message cause index status endpoint}
    Config{field why} Decode{endpoint what why} Http{endpoint status body} Rpc{code message endpoint}
    Unanswered{endpoint why} Unavailable{attempts} WentBack{before now}; }
has! { store_client::Config: impl Clone Debug Default Send Sync; let dial_timeout, endpoints, password,
    request_timeout, tls, username; }
has! { store_client::DeleteOptions: impl Clone Debug Default Eq PartialEq Send Sync; let dir, prev_index,
    prev_value, recursive; }
has! { store_client::GetOptions: impl Clone Copy Debug Default Eq PartialEq Send Sync; let quorum, recursive,
    sorted; }
has! { store_client::Health: impl Clone Debug Eq PartialEq Send Sync; let alarms, healthy, reason; }
has! { store_client::Identity: impl Clone Debug Default Eq PartialEq Send Sync; let date, member,
    peer_certificate, save_time_ms; }
has! { store_client::Member: impl Clone Debug Default Deserialize Eq PartialEq Send Sync; let client_urls, id,
    name, peer_urls; }
has! { store_client::Node: impl Clone Debug Default Deserialize Eq PartialEq Send Sync; let created_index,
    dir, expiration, key, modified_index, nodes, ttl, value; }
has! { store_client::PutOptions: impl Clone Debug Default Eq PartialEq Send Sync; let dir, prev_exist,
    prev_index, prev_value, refresh, ttl, ttl_empty, value; }
has! { store_client::Response: impl Clone Debug Default Eq PartialEq Send Sync; fn from_http; let action,
    cluster_id, etcd_index, node, prev_node, raft_index; }
has! { store_client::Revocations: impl Clone Debug Default Deserialize Eq PartialEq Send Serialize Sync; let
    demands_certificates, revoked; }
has! { store_client::TlsFiles: impl Clone Debug Default Eq PartialEq Send Sync; let ca, cert, key; }
has! { store_client::UsersRequest: impl Clone Debug PartialEq Send Sync; match Delete Get Put{0}; }
has! { store_client::json: use count_values write_lossy_string write_string write_strings; }
has! { store_client::pem: use FileError algorithms certificates expiries private_key provider roots
    shown_certificate system_roots; }
has! { store_client::pem::FileError: impl Clone Debug Display Eq Error PartialEq Send Sync; let path, why; }
has! { store_client::trust: use CertificateRole FOR_ALL MARKED_CA Purpose is_marked_ca lacks_purpose verify
    weakness; }
has! { store_client::trust::CertificateRole: impl Clone Copy Debug Eq PartialEq Send Sync; match Client
    Server; }
has! { store_client::trust::Purpose: impl Clone Copy Debug Eq PartialEq Send Sync; match Client Server; }
has! { store_client::v3: use Apis Channel Client Code KeepAlive Watch end_of_prefix proto; }
has! { store_client::v3::Apis: impl Clone Copy Debug Eq PartialEq Send Sync; let v2, v3; }
has! { store_client::v3::Channel: impl Clone Debug Send Sync; }
has! { store_client::v3::Client: impl Clone Debug Send Sync; fn alarm apis auth_disable auth_enable
    auth_status channel channel_to compact connect defragment delete_range endpoints hash_kv lease_grant
    lease_keep_alive lease_keep_alive_once lease_leases lease_revoke lease_time_to_live member_add member_list
    member_promote member_remove member_update members move_leader new put range role_add role_delete role_get
    role_grant_permission role_list role_revoke_permission snapshot status txn unverified user_add
    user_change_password user_delete user_get user_grant_role user_list user_revoke_role v2 watch
    with_endpoints; }
has! { store_client::v3::KeepAlive: impl Debug Send Sync; fn next; }
has! { store_client::v3::Watch: impl Debug Send Sync; fn next; }
