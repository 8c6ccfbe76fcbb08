//! The decision about each key in Compose's JSON schema.
//!
//! A row has a parent, keys below it, and their decision. `*` stands for any name, and lists have no part in
//! a path. `key=value` limits a row to that value, and takes precedence over a row for the whole key. A key
//! that only leads to other keys needs no row. `docs/reference/deployment.md` has the decisions for users.

use super::Decision::{self, Named, Refused, Unused, Works};

const SERVICE: &str = "services.*";
const BUILD: &str = "services.*.build";
const DEPLOY: &str = "services.*.deploy";
const MOUNT: &str = "services.*.volumes";

pub(super) const TABLE: &[(&str, &str, Decision)] = &[
    // Compose applies these while it resolves the project, from copies of the operator's files.
    ("", "name include.path include.env_file include.project_directory", Works),
    ("", "version", Unused),
    (SERVICE, "extends.file extends.service profiles label_file", Works),
    (SERVICE, "env_file.path env_file.format env_file.required", Works),
    // These concern only the container, so they mean the same on every host.
    (SERVICE, "command entrypoint environment.* labels.* annotations.* working_dir user group_add", Works),
    (SERVICE, "init tty stdin_open read_only privileged cap_add cap_drop sysctls.* tmpfs shm_size", Works),
    (SERVICE, "restart stop_signal stop_grace_period container_name hostname domainname", Works),
    (SERVICE, "ulimits.*.soft ulimits.*.hard pids_limit oom_kill_disable oom_score_adj", Works),
    (SERVICE, "cpus cpuset cpu_count cpu_percent cpu_shares cpu_quota cpu_period", Works),
    (SERVICE, "cpu_rt_period cpu_rt_runtime mem_limit mem_reservation mem_swappiness memswap_limit", Works),
    ("services.*.healthcheck", "test disable interval timeout retries start_period start_interval", Works),
    ("services.*.post_start", "command user privileged working_dir environment.*", Works),
    ("services.*.pre_stop", "command user privileged working_dir environment.*", Works),
    (
        SERVICE,
        "pre_start",
        Named(
            "Compose runs on each host, and only while no replica runs there, so an update can skip it. Each \
             host must have its image. For a migration, use a job instead",
        ),
    ),
    // These refer to the host that runs the container. A seccomp profile in `security_opt` is copied.
    (SERVICE, "cgroup=host cgroup=private cgroup_parent uts userns_mode runtime isolation", Works),
    (SERVICE, "security_opt storage_opt.* logging.driver logging.options.* device_cgroup_rules", Works),
    (SERVICE, "devices.source devices.target devices.permissions", Works),
    ("services.*.credential_spec", "config file registry", Works),
    ("services.*.gpus", "capabilities count device_ids driver options.*", Works),
    ("services.*.blkio_config", "weight weight_device.path weight_device.weight", Works),
    ("services.*.blkio_config.device_read_bps", "path rate", Works),
    ("services.*.blkio_config.device_read_iops", "path rate", Works),
    ("services.*.blkio_config.device_write_bps", "path rate", Works),
    ("services.*.blkio_config.device_write_iops", "path rate", Works),
    (
        SERVICE,
        "use_api_socket",
        Named("gives it the Docker of its own host, with root's registry logins there instead of yours"),
    ),
    (SERVICE, "models", Named("each of its hosts pulls and runs for itself, with Docker Model Runner")),
    ("models.*", "name model context_size runtime_flags", Works),
    (SERVICE, "provider", Refused("Weft cannot deploy, because it has no containers: run it with Compose")),
    (SERVICE, "attach develop", Unused),
    // A reference to a service keeps both on the same hosts, or works across them.
    (SERVICE, "network_mode ipc pid volumes_from links", Works),
    (SERVICE, "external_links=weft.internal:*", Works),
    (
        SERVICE,
        "network_mode=container:* ipc=container:* pid=container:* volumes_from=container:* external_links",
        Named("can refer only to a container on the same host. Weft neither places nor updates it for that"),
    ),
    ("services.*.depends_on.*", "restart required=true condition=service_started", Works),
    ("services.*.depends_on.*", "condition=service_healthy condition=service_completed_successfully", Works),
    (
        "services.*.depends_on.*",
        "required=false",
        Named("does not keep a failure of that service from failing the deployment"),
    ),
    // Isolating the project names what a network or a service loses. The planner names the public ports, and
    // refuses the hosts that ignore a MAC address.
    (SERVICE, "dns dns_opt dns_search extra_hosts.* expose mac_address", Works),
    ("services.*.ports", "name mode host_ip target published protocol app_protocol", Works),
    ("services.*.networks.*", "aliases interface_name ipv4_address ipv6_address mac_address", Works),
    ("services.*.networks.*", "driver_opts.* priority gw_priority", Works),
    ("services.*.networks.*", "link_local_ips", Named("only the containers on the same host can reach")),
    ("networks.*", "name driver driver_opts.* external.name internal attachable labels.*", Works),
    ("networks.*", "enable_ipv4 enable_ipv6 ipam.driver ipam.options.*", Works),
    ("networks.*.ipam.config", "subnet ip_range gateway aux_addresses.*", Works),
    // Files of the project are copied, and data stays on its host.
    (MOUNT, "type=bind type=volume type=tmpfs source target read_only consistency", Works),
    (MOUNT, "bind.propagation bind.create_host_path bind.selinux=z bind.selinux=Z", Works),
    (MOUNT, "bind.recursive=enabled bind.recursive=disabled", Works),
    (MOUNT, "bind.recursive=writable bind.recursive=readonly", Works),
    (MOUNT, "volume.labels.* volume.nocopy volume.subpath tmpfs.size tmpfs.mode image.subpath", Works),
    (
        MOUNT,
        "type=image",
        Named("mounts each host's own version of that image. Weft does not copy or update it"),
    ),
    (MOUNT, "type=cluster type=npipe", Refused("needs Swarm or Windows: use a volume or a bind mount")),
    ("volumes.*", "name driver=local driver_opts.* external.name labels.*", Works),
    (
        "volumes.*",
        "driver",
        Named("Weft takes for storage that all hosts share. It neither moves nor backs up that data"),
    ),
    ("services.*.secrets", "source target uid gid mode", Works),
    ("services.*.configs", "source target uid gid mode", Works),
    ("secrets.*", "name file environment labels.* external=false", Works),
    ("configs.*", "name file environment content labels.* external=false", Works),
    ("secrets.*", "external driver template_driver", Refused("needs Swarm: use `file` or `environment`")),
    ("secrets.*", "driver_opts", Unused),
    ("configs.*", "external template_driver", Refused("needs Swarm: use `file` or `content`")),
    // One host pulls or builds for all. The planner refuses a `pull_policy` that asks to pull a built image.
    (SERVICE, "image platform pull_policy pull_refresh_after", Works),
    (BUILD, "context dockerfile dockerfile_inline additional_contexts.* args.* target labels.*", Works),
    (BUILD, "pull no_cache no_cache_filter cache_from cache_to platforms provenance sbom", Works),
    (BUILD, "network extra_hosts.* shm_size ulimits.*.soft ulimits.*.hard", Works),
    (BUILD, "isolation privileged entitlements", Works),
    ("services.*.build.secrets", "source target uid gid mode", Works),
    (BUILD, "ssh", Named("refers to the keys on the host that builds, and not to yours")),
    (BUILD, "tags", Named("exist only on the host that builds, and stay there after `cli undeploy`")),
    (
        BUILD,
        "cache_from=type=local* cache_to=type=local* additional_contexts.*=oci-layout:*",
        Named("is a path on the host that builds, and is not copied"),
    ),
    // Compose applies only a part of Swarm's settings, and Weft another part.
    (SERVICE, "scale", Works),
    (DEPLOY, "replicas mode=replicated endpoint_mode=vip", Works),
    (DEPLOY, "restart_policy.condition restart_policy.max_attempts", Works),
    (
        DEPLOY,
        "update_config.parallelism update_config.order=start-first update_config.order=stop-first",
        Works,
    ),
    (DEPLOY, "resources.limits.cpus resources.limits.memory resources.limits.pids", Works),
    ("services.*.deploy.resources.reservations", "memory", Works),
    ("services.*.deploy.resources.reservations", "cpus generic_resources", Unused),
    (
        "services.*.deploy.resources.reservations.devices",
        "capabilities count device_ids driver options.*",
        Works,
    ),
    (DEPLOY, "restart_policy.delay restart_policy.window", Unused),
    (DEPLOY, "mode placement", Named("only Swarm applies: choose the hosts with x-hosts")),
    (
        DEPLOY,
        "labels endpoint_mode rollback_config update_config.delay update_config.failure_action \
         update_config.monitor update_config.max_failure_ratio",
        Named("only Swarm applies"),
    ),
    // These are Weft's own keys, and their likely misspellings.
    (SERVICE, "x-hosts.* x-publish.* x-domains.* x-backup.*.*.*", Works),
    ("networks.*", "x-local", Works),
    (SERVICE, "x-host x-machines", Refused("Weft does not read: write x-hosts")),
    (SERVICE, "x-domain", Refused("Weft does not read: write x-domains")),
    (SERVICE, "x-backups x-dump", Refused("Weft does not read: write x-backup")),
];
