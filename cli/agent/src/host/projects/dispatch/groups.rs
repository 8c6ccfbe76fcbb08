//! Sorts the requests by whether they need a project's lock, and then by their subject. On the wire, they are
//! one flat enumeration. This module performs no I/O.

use cli_protocol::projects::requests::{self, Request};

/// Defines an enumeration for each scope and for each of its groups. It fails to compile if a request is in
/// no group.
macro_rules! groups {
    ($(
        $(#[$doc:meta])*
        $scope:ident($scope_type:ident) { $($group:ident($group_type:ident): $($name:ident),+;)+ }
    )+) => {
        pub(super) enum Scope {
            $($scope($scope_type)),+
        }

        $(
            $(#[$doc])*
            pub(super) enum $scope_type {
                $($group($group_type)),+
            }

            $(
                #[allow(clippy::enum_variant_names, reason = "the names are those of the requests")]
                pub(super) enum $group_type {
                    $($name(requests::$name)),+
                }
            )+
        )+

        impl From<Request> for Scope {
            fn from(request: Request) -> Self {
                match request {
                    $($($(
                        Request::$name(call) => Self::$scope($scope_type::$group($group_type::$name(call))),
                    )+)+)+
                }
            }
        }
    };
}

groups! {
    /// A request that works without a lock.
    Host(HostRequest) {
        Connection(ConnectionRequest): Describe, Heartbeat, RemoveAtEnd, SaveScript, Lock, Unlock, Yield;
        Registry(RegistryRequest): ReadCluster, ReadSavedRegistry, ChangeRegistry;
        Inspection(InspectionRequest): Config, ConfigOf, Containers, OneOffs, Inspect, Logs, Choices,
            ProbeReplica;
        Backup(BackupRequest): ReadSchedule, ListSnapshots, CreateRepository, ReadManifest, VerifySnapshot,
            BackUpNow, AwaitBackup, UploadKept, CheckRepository;
        Trial(TrialRequest): ReadHistory, ReceiveDump, FetchDump, TryDumps;
        Ingress(IngressRequest): ReadIngress, CreateAuthority, DeactivateAccount, ReadCertificate,
            ConfigureIngress, HasOutdatedProxy, SyncRoutes, CheckDomains, ProbeProxy;
        Stream(StreamRequest): ReadChunk, WriteChunk, EndStream;
        ImageStore(ImageStoreRequest): Tag, FindImage, SharedLayers, ExportImage;
        Disk(DiskRequest): Measure, IsMounted, KeptCopies, DeleteKept, CheckRoom, Spool, ExportData,
            ExportDump;
    }

    /// A request about the project that the connection has locked.
    Project(ProjectRequest) {
        Record(RecordRequest): Survey, SaveHistory, Define, Assign, Clean;
        File(FileRequest): Assemble, KeepBlocks, Unpack, Merge, Base, Link;
        Image(ImageRequest): Pull, Build, EndBuilds, ImportImage;
        Replica(ReplicaRequest): Start, Admit, Drain, Introduce, Stop, Remove, Halt, Suspend, Resume,
            EndDrains;
        Data(DataRequest): CheckUnused, LoadDump, DeleteDump, ImportData, ImportSnapshot, ImportReplaced,
            LoadImportedDumps, CommitData, DiscardData, DeleteData, KeepArchive, SaveFiles;
    }
}
