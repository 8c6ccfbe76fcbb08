//! Tests the packaging scripts and systemd units, and installs the Debian package and the tarball on Debian
//! machines as a user would.

use std::collections::BTreeSet;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_tests::command::{self, Output};
use weft_tests::machine::{Machine, Root};
use weft_tests::manual::block;
use weft_tests::nodes::STALL_WARNINGS;
use weft_tests::ns::Namespace;
use weft_tests::wait::{TIMEOUT, wait_for};
use weft_tests::{prepared, programs};

/// Debian's directory for CNI plugins.
pub(super) const PLUGINS: &str = "/usr/lib/cni";
/// A script that configures the installed package for a single-member store.
pub(super) const SET_UP: &str = "cli pki init --hosts 192.168.31.63 --out /root/ssl
    cp /root/ssl/* /etc/weft/ssl/
    sed -i 's/^ETCD_INITIAL_CLUSTER=.*/ETCD_INITIAL_CLUSTER=etcd01=https:\\/\\/192.168.31.63:2380/' \
        /etc/weft/store.env
    sed -i 's/,.*/\"/' /etc/weft/overlayd.env
    sed -i 's/^#export/export/; s/,.*//' /etc/profile.d/weft-cli.sh";
pub(super) const HEALTH: &str = ". /etc/profile.d/weft-cli.sh; cli health";
const DATAPATH: &str = ". /etc/profile.d/weft-cli.sh; cli overlay datapath";

fn use_cni() -> Result<String> {
    Ok(block("docs/guides/runtimes.md#containerd-and-other-cni-runtimes", 0)?.commands::<3>()?.join("; "))
}

/// Creates a fresh Debian root with the package in `/root/weft.deb`.
fn root_with_package() -> Result<Root> {
    with_package(Root::new()?)
}

pub(super) fn with_package(root: Root) -> Result<Root> {
    std::fs::copy(prepared::package()?.deb, root.file("/root/weft.deb"))?;
    Ok(root)
}

fn expect_output(out: &Output, text: &str) -> Result<()> {
    out.ok()?;
    ensure!(out.stdout.contains(text) || out.stderr.contains(text), "no `{text}` in {out}");
    Ok(())
}

fn expect_finding(health: &Output, text: &str) -> Result<()> {
    ensure!(health.health_report()?.contains(text), "no `{text}` in {health}");
    Ok(())
}

/// Builds `/root/newer.deb`, which simulates the next release: it has a higher version and different files
/// under /etc.
fn build_newer_package(root: &Root) -> Result<()> {
    let script = "dpkg-deb -R /root/weft.deb /root/newer
        sed -i 's/^Version: .*/Version: 99/' /root/newer/DEBIAN/control
        echo '# of the new version' >>/root/newer/etc/weft/store.env
        echo '# of the new version' >>/root/newer/etc/weft/overlayd.env
        dpkg-deb -Znone -b /root/newer /root/newer.deb";
    root.run(script)?.ok()?;
    Ok(())
}

#[test]
fn portability_check_rejects_a_newer_glibc_and_extra_libraries() -> Result<()> {
    let openssl = programs::tool("openssl")?;
    for (glibc, why) in [("2.17", "needs glibc 2."), ("99", "needs a library that some hosts lack: lib")] {
        let check = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/runs-everywhere");
        let out = command::run(Command::new(check).arg(glibc).arg(&openssl))?;
        ensure!(out.code == Some(1) && out.stderr.contains(why), "{out}");
    }
    Ok(())
}

/// `packaging/build` cannot link a function that glibc 2.17 lacks. This test finds one without that build,
/// because glibc keeps all earlier versions of its functions.
#[test]
fn binaries_call_only_functions_of_the_oldest_supported_glibc() -> Result<()> {
    /// Until glibc 2.33, these were wrappers that the linker added to the program.
    const WRAPPERS: [&str; 4] = ["stat", "fstat", "fstatat", "lstat"];
    const OLDEST_MINOR_VERSION: u32 = 17;

    let mut available = BTreeSet::new();
    for library in ["libc.so.6", "libm.so.6"] {
        let path = command::run(Command::new("cc").arg(format!("-print-file-name={library}")))?;
        let symbols = glibc_symbols(Path::new(path.ok()?.trim()))?.into_iter();
        available.extend(
            symbols.filter(|symbol| symbol.minor_version <= OLDEST_MINOR_VERSION).map(|symbol| symbol.name),
        );
    }

    for program in ["store", "overlayd", "cli"] {
        let symbols = glibc_symbols(&programs::ours(program)?)?;
        ensure!(
            symbols.iter().any(|symbol| symbol.name == "malloc"),
            "the symbols of {program} were not read"
        );

        for GlibcSymbol { name, minor_version, is_weak } in symbols {
            let is_wrapper = WRAPPERS.contains(&name.trim_end_matches("64"));
            ensure!(
                is_weak || is_wrapper || minor_version <= OLDEST_MINOR_VERSION || available.contains(&name),
                "{program} calls {name}, which needs glibc 2.{minor_version}: make the system call with \
                 rustix"
            );
        }
    }
    Ok(())
}

struct GlibcSymbol {
    name: String,
    minor_version: u32,
    /// A program also runs without a weak symbol.
    is_weak: bool,
}

fn glibc_symbols(file: &Path) -> Result<Vec<GlibcSymbol>> {
    let listing = command::run(Command::new("nm").arg("--dynamic").arg(file))?;
    // A line ends with the symbol's type and its name, as in `U memcpy@GLIBC_2.14`.
    let parse = |line: &str| {
        let mut fields = line.split_whitespace().rev();
        let (name, version) = fields.next()?.split_once("@GLIBC_2.")?;
        Some(GlibcSymbol {
            name: name.trim_end_matches('@').to_owned(),
            minor_version: version.split('.').next()?.parse().ok()?,
            is_weak: fields.next()? == "w",
        })
    };
    Ok(listing.ok()?.lines().filter_map(parse).collect())
}

/// The check must come before the build, which takes 20 minutes.
#[test]
fn missing_packaging_tools_are_reported_before_the_build() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for name in ["bash", "dirname", "readlink"] {
        symlink(programs::tool(name)?, dir.path().join(name))?;
    }
    let package = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/package");
    let out = command::run(Command::new(package).env("PATH", dir.path()).env("WEFT_PACKAGES", "deb rpm"))?;
    let wanted = "to make the package, run: apt-get install help2man binutils xz-utils debhelper rpm\n";
    ensure!(out.code == Some(1) && out.stderr == wanted, "{out}");
    Ok(())
}

#[test]
fn tarball_is_built_without_the_tools_of_debian_and_rpm() -> Result<()> {
    // `bin` gets every program of this machine, except for those tools. The stand-ins for our binaries keep
    // the tarball small.
    let script = r#"mkdir bin programs out
        ln -s /usr/bin/* bin; rm -f bin/dpkg* bin/dh bin/dh_* bin/deb* bin/apt* bin/rpm*
        for program in store overlayd cli; do
            echo "int main(int n, char **arguments) { execv(\"$1/$program\", arguments); }" |
                cc -include unistd.h -x c -o programs/$program -
        done
        touch "out/weft_0_$(dpkg --print-architecture).deb"
        PATH=$PWD/bin "$0" "$PWD/programs" "$PWD/out"
        ls out; tar -tf out/*.tar.xz"#;
    let dir = tempfile::tempdir()?;
    let package = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/package");
    let mut build = Command::new("sh");
    build.args(["-ec", script, package]).arg(programs::directory()?).current_dir(dir.path());
    let out = command::run(&mut build)?;

    for expected in ["no .deb is built", "no .rpm is built", "\nusr/bin/cli\n", "\netc/weft/store.env\n"] {
        expect_output(&out, expected)?;
    }
    ensure!(!out.stdout.contains("weft_0_"), "an earlier package would pass for the current one: {out}");
    Ok(())
}

#[test]
fn release_refuses_a_tag_that_differs_from_the_version() -> Result<()> {
    let release = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/release");
    let out = command::run(Command::new(release).arg("v0.1.0"))?;
    let fix = concat!("use the tag v", env!("CARGO_PKG_VERSION"), "\n");
    ensure!(out.code == Some(1) && out.stderr.ends_with(fix), "{out}");
    Ok(())
}

/// systemd before 239 refuses commands without an absolute path.
#[test]
fn units_for_older_systemd_use_absolute_paths() -> Result<()> {
    let packaging = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../packaging");
    let mut commands = 0;
    for unit in [
        "docker.conf",
        "older-systemd/store.service",
        "older-systemd/overlayd.service",
        "older-systemd/overlayd-filter.service",
        "older-systemd/overlayd-names.service",
        "older-systemd/weft-containers.service",
        "weft-backup.service",
        "weft-drain.service",
        "weft-network.service",
        "weft-wait-subnet.service",
    ] {
        let text = std::fs::read_to_string(packaging.join(unit))?;
        for key in ["ExecStartPre", "ExecStart"] {
            // An empty value only resets the unit's list of commands.
            for command in
                weft_tests::systemd::values(&text, key).iter().filter(|command| !command.is_empty())
            {
                ensure!(command.trim_start_matches('-').starts_with('/'), "{unit}: {command}");
                commands += 1;
            }
        }
    }
    ensure!(commands >= 8, "{commands} commands");
    Ok(())
}

/// A released binary is small, and a debugger can still find its symbols.
#[test]
fn debug_symbols_are_in_a_file_of_their_own() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let strip = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/strip");
    // Use the test binary, because released binaries are already stripped.
    let built = std::env::current_exe()?;
    let name = built.file_name().context("a name")?.to_string_lossy().into_owned();
    command::run(Command::new(strip).arg(&built).arg(dir.path()))?.ok()?;
    let program = dir.path().join("bin").join(&name);
    let symbols = dir.path().join(format!("debug/{name}.debug"));
    expect_output(
        &command::run(Command::new(&program).arg("--list"))?,
        "debug_symbols_are_in_a_file_of_their_own",
    )?;
    ensure!(
        program.metadata()?.len() < built.metadata()?.len() * 3 / 4,
        "stripping did not shrink the binary enough"
    );
    let read = |what: &str, file: &Path| -> Result<String> {
        Ok(command::run(Command::new("readelf").arg(what).arg(file))?.ok()?.to_owned())
    };
    let stripped = read("--section-headers", &program)?;
    let kept = read("--section-headers", &symbols)?;
    ensure!(!stripped.contains(".symtab") && stripped.contains(".gnu_debuglink"), "{stripped}");
    ensure!(kept.contains(".symtab"), "{kept}");
    let id = |file: &Path| -> Result<String> {
        let notes = read("--notes", file)?;
        Ok(notes.lines().find(|line| line.contains("Build ID")).context("a build id")?.to_owned())
    };
    ensure!(id(&program)? == id(&symbols)?, "a debugger would not find the symbols");
    Ok(())
}

/// Each command has a man page, and bash, zsh and fish have completions.
#[test]
fn package_installs_man_pages_and_shell_completions() -> Result<()> {
    let root = root_with_package()?;
    root.run("dpkg -i /root/weft.deb")?.ok()?;
    for (page, expected) in [
        ("store", "initial-cluster"),
        ("overlayd", "etcd-endpoints"),
        ("weft-cli", "ping-mesh"),
        ("cli-pki-init", "--hosts"),
        ("cli-cluster-client-add", "--cert-file"),
    ] {
        let page = root.run(&format!("zcat /usr/share/man/man1/{page}.1.gz"))?;
        // In the source of a page, a hyphen has a backslash before it.
        let text = page.ok()?.replace('\\', "");
        ensure!(
            [".SH NAME", ".SH DESCRIPTION", expected].iter().all(|part| text.contains(part)),
            "{expected}: {page}"
        );
    }
    let completed = "bash -ec '. /usr/share/bash-completion/completions/cli
            COMP_WORDS=(cli ping-m) COMP_CWORD=1
            _cli cli ping-m cli
            echo \"${COMPREPLY[@]}\"'
        head -n 1 /usr/share/zsh/vendor-completions/_cli
        grep -q ping-mesh /usr/share/fish/vendor_completions.d/cli.fish
        grep -q 'complete .* weft$' /usr/share/bash-completion/completions/weft
        zgrep -q docker.-opts /usr/share/man/man1/weft.1.gz";
    root.run("test -s /usr/share/doc/weft/docs/guides/recovery.md")?.ok()?;
    let completed = root.run(completed)?;
    ensure!(completed.ok()?.starts_with("ping-mesh\n#compdef cli\n"), "{completed}");
    Ok(())
}

#[test]
fn upgrade_and_removal_keep_settings_keys_and_data() -> Result<()> {
    let root = root_with_package()?;
    root.run("dpkg -i /root/weft.deb")?.ok()?;
    root.run("store --version && overlayd -version && cli --version && weft --version && cli pki --help")?
        .ok()?;
    expect_output(&root.run("ls -ld /etc/weft/ssl")?, "drwxr-x--- 2 root weft")?;
    let enabled = root.run("systemctl is-enabled store overlayd || true")?;
    ensure!(enabled.stdout == "disabled\ndisabled\n", "installing has enabled something: {enabled}");

    // The operator's settings, keys and data.
    let customize = "sed -i s/etcd01/mine/ /etc/weft/store.env
        echo key >/etc/weft/ssl/server-key.pem
        mkdir -p /var/lib/weft/store && echo data >/var/lib/weft/store/data";
    root.run(customize)?.ok()?;
    let check_kept =
        "grep -q mine /etc/weft/store.env && cat /etc/weft/ssl/server-key.pem /var/lib/weft/store/data";
    root.run("dpkg -i /root/weft.deb")?.ok()?;
    ensure!(root.run(check_kept)?.ok()? == "key\ndata\n");
    build_newer_package(&root)?;
    root.run("dpkg -i --force-confdef /root/newer.deb")?.ok()?;
    ensure!(root.run(check_kept)?.ok()? == "key\ndata\n");
    expect_output(&root.run("cat /etc/weft/store.env.dpkg-dist")?, "# of the new version")?;
    expect_output(&root.run("cat /etc/weft/overlayd.env")?, "# of the new version")?;

    root.run("dpkg -r weft")?.ok()?;
    ensure!(root.run(check_kept)?.ok()? == "key\ndata\n");
    root.run("! command -v store && ! command -v overlayd && ! command -v cli && ! command -v weft")?.ok()?;

    let purged = root.run("dpkg -P weft")?;
    expect_output(&purged, "removed the settings /etc/weft/*.env and /etc/profile.d/weft-cli.sh")?;
    expect_output(&purged, "the store's data is still in /var/lib/weft")?;
    expect_output(&purged, "certificates and keys are still in /etc/weft")?;
    let left = root.run("find /etc/weft /var/lib/weft -type f | sort")?;
    ensure!(left.ok()? == "/etc/weft/ssl/server-key.pem\n/var/lib/weft/store/data\n", "{left}");
    Ok(())
}

/// `/usr/bin/cli` is how the kernel starts .NET programs where Mono is installed.
#[test]
fn package_does_not_replace_monos_cli() -> Result<()> {
    let root = root_with_package()?;
    root.run("update-alternatives --install /usr/bin/cli cli /bin/true 10")?.ok()?;
    let installed = root.run("dpkg -i /root/weft.deb")?;
    expect_output(&installed, "/usr/bin/cli is another program on this host; ours is weft-cli here")?;
    ensure!(root.run("readlink -f /usr/bin/cli")?.ok()?.ends_with("/true\n"));
    expect_output(&root.run("weft-cli --version")?, "cli ")?;
    root.run("dpkg -r weft")?.ok()?;
    ensure!(root.run("readlink -f /usr/bin/cli")?.ok()?.ends_with("/true\n"));
    Ok(())
}

fn root_with_tarball() -> Result<Root> {
    let root = Root::new()?;
    std::fs::copy(prepared::package()?.tarball, root.file("/root/weft-0.tar.xz"))?;
    Ok(root)
}

#[test]
fn tarball_installs_binaries_and_units_without_changing_system_directories() -> Result<()> {
    let root = root_with_tarball()?;
    let network = network()?;
    let machine = root.boot(&network)?;
    let modes = "stat -c '%a %U %n' / /usr /usr/bin /etc /lib";
    let before = machine.run(modes)?;
    machine
        .run(&format!("cd /root\n{}", block("docs/install/manual.md#other-linux-distributions", 0)?))?
        .ok()?;
    let script = "store --version && overlayd -version && cli --version && weft --version
        systemd-analyze --man=no verify store.service overlayd.service overlayd-cni.service \
            overlayd-filter.service overlayd-names.service weft-backup.service weft-backup.timer \
            weft-containers.service weft-drain.service weft-network.service
        ls -ld /etc/weft/ssl";
    expect_output(&machine.run(script)?, "drwxr-x--- 2 root weft")?;
    ensure!(machine.run(modes)?.stdout == before.stdout, "unpacking has changed the system's directories");
    Ok(())
}

#[test]
fn the_tarball_works_without_the_tools_of_a_newer_systemd() -> Result<()> {
    let root = root_with_tarball()?;
    let network = network()?;
    let [programs, settings, ..] =
        block("docs/install/manual.md#other-linux-distributions", 0)?.commands::<5>()?;
    let units = block("docs/install/manual.md#other-linux-distributions", 1)?;
    let machine = root.boot(&network)?;
    machine
        .run(&format!("cd /root; {programs}; {settings}\n{units}{SET_UP}; systemctl start store"))?
        .ok()?;
    expect_output(&machine.run(HEALTH)?, "cluster is healthy")
}

/// Checks each service's sandboxing with systemd's exposure score, from 0 (safe) to 10. The thresholds are in
/// tenths.
#[test]
fn units_are_valid_and_sandboxed() -> Result<()> {
    let root = root_with_package()?;
    root.run("dpkg -i /root/weft.deb")?.ok()?;
    let verify = root.run(
        "systemd-analyze --man=no verify store.service overlayd.service overlayd-cni.service \
         overlayd-filter.service overlayd-names.service weft-backup.service weft-backup.timer \
         weft-containers.service weft-drain.service weft-network.service weft-wait-subnet.service 2>&1",
    )?;
    ensure!(verify.ok()?.is_empty(), "systemd reports problems: {verify}");
    for (unit, limit) in [("store", 25), ("overlayd", 50), ("weft-containers", 35)] {
        let rate = |limit: u32| {
            root.run(&format!("systemd-analyze security --offline=yes --threshold={limit} {unit}.service"))
        };
        rate(limit)?.ok()?;
        ensure!(rate(1)?.code != Some(0), "{unit}: the threshold is ignored");
    }
    root.run("sed -i s/Restart=/Restrat=/ /lib/systemd/system/store.service")?.ok()?;
    expect_output(&root.run("systemd-analyze --man=no verify store.service 2>&1")?, "Restrat")?;
    Ok(())
}

/// Verifies our Docker drop-in together with the unit of Debian's package.
#[test]
fn systemd_accepts_the_docker_drop_in() -> Result<()> {
    let packaging = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../packaging");
    let docker = ["/lib/systemd/system/docker.service", "/usr/lib/systemd/system/docker.service"];
    let docker = docker.iter().find(|p| Path::new(p).is_file());
    let docker = docker.context("docker.service is not installed: run `apt-get install docker.io`")?;
    let dir = tempfile::tempdir()?;
    std::fs::copy(docker, dir.path().join("docker.service"))?;
    std::fs::create_dir(dir.path().join("docker.service.d"))?;
    symlink(packaging.join("docker.conf").canonicalize()?, dir.path().join("docker.service.d/weft.conf"))?;
    // The trailing colon adds the machine's own units.
    let mut analyze = Command::new(weft_tests::programs::tool("systemd-analyze")?);
    analyze.env("SYSTEMD_UNIT_PATH", format!("{}:", dir.path().display()));
    let out = command::run(analyze.args(["verify", "--man=no"]).arg(dir.path().join("docker.service")))?;
    ensure!(out.ok()?.is_empty() && out.stderr.is_empty(), "systemd reports problems: {out}");
    Ok(())
}

/// Creates a machine's network namespace, with one uplink that leads nowhere.
pub(super) fn network() -> Result<Namespace> {
    let network = Namespace::new("machine")?;
    network.ip("link add up0 type veth peer name up1")?;
    network.ip("link set up1 up")?;
    network.ip("link set up0 up")?;
    network.ip("address add 192.168.31.63/24 dev up0")?;
    network.ip("route add default via 192.168.31.1")?;
    // Enable forwarding, as dockerd would.
    network.sysctl("net/ipv4/ip_forward", "1")?;
    Ok(network)
}

/// Runs the `ExecStartPre` of `packaging/docker.conf`, which waits for the subnet, and returns the settings
/// that Docker would get.
fn docker_subnet(machine: &Machine) -> Result<String> {
    let drop_in =
        std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../packaging/docker.conf"))?;
    let wait = weft_tests::systemd::values(&drop_in, "ExecStartPre");
    let wait = wait.first().context("ExecStartPre= in docker.conf")?;
    machine.run(wait)?.ok()?;
    Ok(machine.run("cat /run/docker-subnet.env")?.ok()?.to_owned())
}

/// Any connection to Docker's socket makes systemd start Docker, even while it is still stopping.
#[test]
fn the_list_of_containers_follows_docker_and_does_not_start_it() -> Result<()> {
    let root = with_package(Root::prepared("debian-docker")?)?;
    // With a custom PID file, only systemd knows whether Docker is running, and the service must be allowed
    // to query it.
    std::fs::create_dir_all(root.file("/etc/docker"))?;
    std::fs::write(root.file("/etc/docker/daemon.json"), r#"{"pidfile": "/run/other.pid"}"#)?;
    let network = network()?;
    let machine = root.boot(&network)?;
    // The values in the list's version differ in each run.
    let read_list =
        r#"sed -E 's/"boot":"[0-9a-f]+","generation":[0-9]+/.../' /run/weft-containers/list.json"#;
    let list_has = |text: &str| {
        wait_for("the list of containers", TIMEOUT, || expect_output(&machine.run(read_list)?, text))
    };
    let start = "dpkg -i /root/weft.deb; systemctl start docker weft-containers; docker import \
        /root/busybox.tar busybox
        docker run --detach --restart always --stop-timeout 1 --name db busybox sleep 9999";
    machine.run(start)?.ok()?;
    list_has(r#""name":"db""#)?;
    machine.run("systemctl stop docker.service")?.ok()?;
    list_has(r#"{"containers":[],"version":{...},"stopped":["db"],"answered":["docker"]}"#)?;
    machine.run("systemctl restart weft-containers")?.ok()?;
    list_has(r#"{"containers":[],"version":{...}}"#)?;
    let states = machine.run("systemctl is-active docker.socket docker.service")?;
    ensure!(states.stdout == "active\ninactive\n", "{states}");
    machine.run("systemctl start docker")?.ok()?;
    list_has(r#""name":"db""#)
}

/// Runs the store and overlayd with the limited privileges of their units, including a reboot after which the
/// store is down.
#[test]
fn services_work_with_the_privileges_of_their_units() -> Result<()> {
    // The CNI plugins of this machine may need a newer system.
    let root = with_package(Root::prepared("debian-cni")?)?;
    let network = network()?;
    let machine = root.boot(&network)?;
    machine.run(&format!("dpkg -i /root/weft.deb; {SET_UP}"))?.ok()?;
    let active = machine.run("systemctl is-active store overlayd || true")?;
    ensure!(active.stdout == "inactive\ninactive\n", "installing has started something: {active}");
    machine.run("systemctl start store")?.ok()?;
    let modes =
        machine.run("stat -c '%a %U' /etc/weft/store.env /etc/weft/overlayd.env /var/lib/weft/store")?;
    ensure!(modes.ok()? == "640 root\n640 root\n700 weft-store\n", "{modes}");
    let config = "{\"Network\": \"172.17.0.0/16\", \"Backend\": {\"Type\": \"vxlan\"}}";
    let cli = |arguments: &str| machine.run(&format!(". /etc/profile.d/weft-cli.sh; cli {arguments}"));
    expect_output(&machine.run(HEALTH)?, "cluster is healthy")?;
    cli(&format!("set /coreos.com/network/config '{config}'"))?.ok()?;
    // Anyone who can write to the store controls where every host sends its packets.
    let out = cli("get / --cert-file= --key-file=")?;
    ensure!(out.code != Some(0), "the store answers without a certificate: {out}");
    let listening = machine.run("ss -Hltn | grep -v 192.168.31.63 | grep -E ':(2379|2380) ' || true")?;
    ensure!(
        listening.ok()?.is_empty(),
        "the store has a listener besides the one that requires certificates: {listening}"
    );
    machine.run("systemctl start overlayd")?.ok()?;
    let subnet = docker_subnet(&machine)?;
    ensure!(
        subnet.starts_with("FLANNEL_SUBNET=172.17.") && subnet.ends_with("FLANNEL_MTU=1450\n"),
        "{subnet}"
    );
    wait_for_firewall_rules(&machine)?;
    expect_output(&machine.run(DATAPATH)?, "the kernel's vxlan device")?;
    expect_output(&machine.run("ls -l /etc/weft/ssl/server-key.pem")?, "-rw------- 1 weft-store")?;
    // `give-keys` must refuse a directory in which the service could plant a symlink.
    let link = "cd /var/lib/weft/store && ln -s /etc/shadow key.pem && chown -h weft-store key.pem
        weft-cli give-keys weft-store $PWD/key.pem 2>&1 || true; rm key.pem; stat -c %U /etc/shadow";
    let refused = machine.run(link)?;
    ensure!(
        refused.ok()?.contains("users other than root can write to") && refused.stdout.ends_with("root\n"),
        "{refused}"
    );

    // Save the settings in UTF-16, as PowerShell does.
    let settings = "/etc/weft/overlayd.env";
    machine
        .run(&format!(
            "iconv -f UTF-8 -t UTF-16 {settings} >/root/saved && cat /root/saved >{settings} && systemctl \
             restart overlayd"
        ))?
        .ok()?;
    expect_output(
        &machine.run("journalctl --sync; journalctl -u overlayd -u overlayd-filter")?,
        "converted /etc/weft/overlayd.env to UTF-8",
    )?;

    // With permission to load BPF programs, overlayd keeps the kernel's tunnel device.
    machine.run("echo FLANNELD_DATAPATH=rust >>/etc/weft/overlayd.env; systemctl restart overlayd")?.ok()?;
    expect_output(&machine.run(DATAPATH)?, "with overlayd's BPF programs")?;
    let expected = format!(": recreating it|{}", STALL_WARNINGS.join("|"));
    machine.run(&format!("! journalctl -u overlayd | grep -E 'WARN|ERROR' | grep -vE '{expected}'"))?.ok()?;
    blocking_rule_is_reported(&machine, &network, &subnet)?;
    container_runtimes_get_the_subnet(&machine, &subnet)?;
    a_second_network_shares_the_port(&machine)?;
    systemd_keeps_packet_queues_across_restarts(&machine)?;
    frozen_services_are_restarted(&machine)?;

    // An upgrade restarts neither service, and prints how to do so.
    let pids = "systemctl show --property=MainPID store overlayd";
    let before = machine.run(pids)?;
    expect_output(
        &machine.run("dpkg -i /root/weft.deb")?,
        "store runs on as it was. For the new version: systemctl restart store",
    )?;
    ensure!(machine.run(pids)?.stdout == before.stdout, "the upgrade has restarted something");

    // Switch to the units for older systemd versions.
    let older =
        "cp /usr/share/weft/older-systemd/*.service /etc/systemd/system/ && systemctl daemon-reload &&
        systemd-analyze --man=no verify store.service overlayd.service overlayd-cni.service \
            overlayd-filter.service overlayd-names.service weft-backup.service weft-backup.timer \
            weft-containers.service weft-drain.service weft-network.service 2>&1 && systemctl restart store \
            overlayd";
    let verified = machine.run(older)?;
    ensure!(verified.ok()?.lines().all(|line| line.contains("deprecated")), "{verified}");
    expect_output(&machine.run(HEALTH)?, "cluster is healthy")?;
    ensure!(docker_subnet(&machine)? == subnet, "the subnet changed with the units for older systemd");
    machine
        .run(
            "rm /etc/systemd/system/store.service /etc/systemd/system/overlayd*.service; systemctl \
             daemon-reload",
        )?
        .ok()?;
    machine.run("systemctl restart store overlayd")?.ok()?;

    // If the store is down after a reboot and the lease is still valid, containers still get their subnet.
    machine.run(&format!("{}; systemctl enable overlayd", use_cni()?))?.ok()?;
    start_pod(&machine, &subnet, 3)?;
    // Also mark the network as encrypted, in the form in which an earlier release saved that.
    machine.run("sed -i s/vxlan/wireguard/ /var/lib/weft/overlay/overlayd.config.json")?.ok()?;
    machine.power_off()?;
    let machine = root.boot(&network)?;
    ensure!(docker_subnet(&machine)? == subnet, "the subnet changed across the reboot");
    start_pod(&machine, &subnet, 4)?;
    let taken = machine.run("ls /var/lib/cni/networks/weft | grep -c ^172")?;
    ensure!(taken.ok()? == "1\n", "the pod from before the reboot still has its address");
    expect_output(&machine.run("systemctl is-active overlayd || true")?, "activating")?;
    the_filter_is_set_without_overlayd(&machine)?;
    let machine = the_older_unit_sets_the_filter_at_boot(machine, &root, &network)?;
    machine
        .run(&format!("dpkg -r weft && ! pgrep overlayd && ! ls /etc/cni/net.d {PLUGINS} | grep weft"))?
        .ok()?;
    Ok(())
}

const REMOVE_FILTER: &str = "nft flush ruleset || { iptables -t mangle -F; iptables -t mangle -X; }";
const LIST_FILTER: &str =
    "nft list table ip overlayd-tunnel-only || iptables -t mangle -S OVERLAYD-TUNNEL-OUT";

/// Checks that `overlayd-filter` ran at boot, and that its privileges are enough to install the firewall
/// rules without overlayd.
fn the_filter_is_set_without_overlayd(machine: &Machine) -> Result<()> {
    let script = "systemctl is-active overlayd-filter network-pre.target | uniq | xargs test active = ||
            { systemctl status overlayd-filter; journalctl --boot --unit overlayd-filter; exit 1; }
        systemctl stop overlayd
        systemctl stop overlayd-filter";
    machine.run(&format!("{script}; {REMOVE_FILTER}; systemctl start overlayd-filter"))?.ok()?;
    expect_output(&machine.run(LIST_FILTER)?, "172.17.0.0/16")
}

/// Checks that the units for older systemd versions, which run as root, also install the firewall rules at
/// boot. Returns the machine with overlayd started.
fn the_older_unit_sets_the_filter_at_boot(
    machine: Machine,
    root: &Root,
    network: &Namespace,
) -> Result<Machine> {
    // overlayd would install the rules too, so block its start. The blocking command must be the first: if a
    // stop kills a command whose failure is ignored, systemd still runs the next one and waits for it.
    let units = "cp /usr/share/weft/older-systemd/overlayd*.service /etc/systemd/system/
        sed -i '/^.Service.$/a ExecStartPre=/bin/sleep infinity' /etc/systemd/system/overlayd.service
        chown -R root: /var/lib/weft/overlay";
    // Remove the rules, because the machine's network namespace survives the reboot.
    machine.run(&format!("{units}; {REMOVE_FILTER}"))?.ok()?;
    machine.power_off()?;
    let machine = root.boot(network)?;
    wait_for("the filter", TIMEOUT, || expect_output(&machine.run(LIST_FILTER)?, "172.17.0.0/16"))?;
    let restore = "systemctl stop overlayd; rm /etc/systemd/system/overlayd*.service; systemctl daemon-reload
        chown -R weft-overlay: /var/lib/weft/overlay; systemctl --no-block start overlayd";
    machine.run(restore)?.ok()?;
    Ok(machine)
}

/// While the user-space data path restarts, systemd's file descriptor store holds the descriptors on which
/// packets queue.
///
/// overlayd drops packets that were queued for 5 s, so this checks only the descriptors that the next process
/// receives. `tests/overlay` checks that the packets arrive.
fn systemd_keeps_packet_queues_across_restarts(machine: &Machine) -> Result<()> {
    let dir = "/etc/systemd/system/overlayd.service.d";
    let drop_in = "[Service]\\nEnvironment=FLANNELD_DATAPATH_USER_SPACE=true\\n";
    machine
        .run(&format!("mkdir {dir}; printf '{drop_in}' >{dir}/user-space.conf; systemctl daemon-reload"))?
        .ok()?;
    machine.run("systemctl restart overlayd")?.ok()?;
    expect_output(&machine.run(DATAPATH)?, "overlayd's own data path")?;
    let pid = "systemctl show --value --property=MainPID overlayd";
    for (action, fd_name) in [("restart", "weft-waiting-"), ("kill --signal=KILL", "weft-running")] {
        let before = machine.run(&format!("{pid}; systemctl {action} overlayd"))?.ok()?.trim().to_owned();
        let environment = format!(
            "pid=$({pid}); test $pid != {before}; systemctl is-active overlayd; tr '\\0' '\\n' \
             </proc/$pid/environ"
        );
        wait_for("the next overlayd", TIMEOUT, || expect_output(&machine.run(&environment)?, fd_name))?;
        expect_output(&machine.run(DATAPATH)?, "overlayd's own data path")?;
    }
    let log = machine.run("journalctl --sync; journalctl -u overlayd")?;
    ensure!(!log.ok()?.contains("dropping the packets that were queued"), "{log}");
    machine.run("systemctl stop overlayd")?.ok()?;
    let kept = machine.run("systemctl show --value --property=NFileDescriptorStore overlayd")?;
    ensure!(kept.ok()?.trim() == "0", "after a stop systemd still keeps {kept}");
    machine.run(&format!("rm -r {dir}; systemctl daemon-reload; systemctl start overlayd"))?.ok().map(drop)
}

/// Checks that the service has the privileges to identify a rule that drops container traffic to another
/// host. That host exists only as a lease.
fn blocking_rule_is_reported(machine: &Machine, network: &Namespace, subnet: &str) -> Result<()> {
    let cli = |arguments: &str| machine.run(&format!(". /etc/profile.d/weft-cli.sh; cli {arguments}"));
    let bip = subnet.lines().find_map(|line| line.strip_prefix("FLANNEL_SUBNET=")).context("a subnet")?;
    for args in
        ["link add docker0 type bridge", &format!("address add {bip} dev docker0"), "link set docker0 up"]
    {
        network.ip(args)?;
    }
    let lease =
        r#"{"PublicIP":"192.168.31.65","BackendType":"vxlan","BackendData":{"VtepMAC":"02:00:00:00:00:65"}}"#;
    cli(&format!("set /coreos.com/network/subnets/172.17.254.0-24 '{lease}'"))?.ok()?;
    for program in ["iptables", "iptables-legacy"] {
        machine
            .run(&format!("{program} -I FORWARD -o flannel.1 -j DROP; systemctl restart overlayd"))?
            .ok()?;
        let expected = format!(
            "{program} drops packets between containers of different hosts: `FORWARD -o flannel.1 -j DROP`"
        );
        wait_for("the rule to be reported", TIMEOUT, || {
            expect_output(&machine.run("journalctl -u overlayd")?, &expected)
        })?;
        machine.run(&format!("{program} -D FORWARD -o flannel.1 -j DROP"))?.ok()?;
    }
    cli("rm /coreos.com/network/subnets/172.17.254.0-24")?.ok()?;
    network.ip("link del docker0").map(drop)
}

/// Container runtimes execute their CNI configuration as root, so the unprivileged service may pass them only
/// the subnet.
fn container_runtimes_get_the_subnet(machine: &Machine, subnet: &str) -> Result<()> {
    let dir = "/etc/cni/net.d";
    // Create the directory with the mode that containerd uses.
    machine.run(&format!("mkdir -p {dir}; chmod 700 {dir}; {}; rm {dir}/*", use_cni()?))?.ok()?;
    let wait_restored = || {
        wait_for("the CNI config to be restored", TIMEOUT, || {
            expect_output(
                &machine.run(&format!("stat -c '%a %U %G' {dir} {dir}/* | xargs"))?,
                "710 root weft-overlay 644 root root",
            )
        })
    };
    wait_restored()?;
    machine
        .run(&format!("chown :root {dir}; chmod 700 {dir}; echo changed >{dir}/10-weft.conflist"))?
        .ok()?;
    wait_restored()?;
    machine.run(&format!("systemctl stop overlayd-cni; rm {dir}/*"))?.ok()?;
    wait_for("the missing CNI config to be reported", TIMEOUT, || {
        expect_finding(&machine.run(HEALTH)?, "10-weft.conflist is missing")
    })?;
    machine.run(&format!("rmdir {dir}; mkdir -m 700 {dir}"))?.ok()?;
    wait_for("the new directory to be noticed", TIMEOUT, || {
        expect_finding(&machine.run(HEALTH)?, "10-weft.conflist can no longer be read")
    })?;
    let owners = machine.run(&format!("systemctl restart overlayd; stat -c '%a %U %G' {dir} {dir}/*"))?;
    ensure!(owners.ok()? == "710 root weft-overlay\n644 root root\n", "{owners}");
    let delete = start_pod(machine, subnet, 2)?;
    machine
        .run(&format!(
            "{delete}ip netns delete pod; ip link delete cni0; sed -i /CNI_CONF/d /etc/weft/overlayd.env; \
             systemctl restart overlayd"
        ))?
        .ok()
        .map(drop)
}

/// Attaches a namespace with CNI, and checks that it gets the address with this `number` in the subnet.
/// Returns the command that detaches it.
pub(super) fn start_pod(machine: &Machine, subnet: &str, number: u8) -> Result<String> {
    let list: Value = serde_json::from_str(machine.run("cat /etc/cni/net.d/*")?.ok()?)?;
    let mut config = list["plugins"][0].clone();
    for key in ["name", "cniVersion"] {
        config[key] = list[key].clone();
    }
    let plugin = config["type"].as_str().context("a plugin")?;
    // Invoke the plugin as a container runtime does.
    let call = |command| {
        format!(
            "CNI_COMMAND={command} CNI_CONTAINERID=pod CNI_NETNS=/run/netns/pod CNI_IFNAME=eth0 \
             CNI_PATH={PLUGINS} {PLUGINS}/{plugin} <<'END'\n{config}\nEND\n"
        )
    };
    machine.run(&format!("ip netns add pod; {}", call("ADD")))?.ok()?;
    let address = machine.run("ip netns exec pod ip -4 -oneline address show eth0")?;
    let network = subnet.lines().find_map(|line| line.strip_prefix("FLANNEL_SUBNET=")).context("a subnet")?;
    expect_output(&address, &format!("inet {}.{number}/24", network.trim_end_matches(".1/24")))?;
    Ok(call("DEL"))
}

fn a_second_network_shares_the_port(machine: &Machine) -> Result<()> {
    let commands = block("docs/reference/network.md#multiple-networks-on-a-host", 1)?;
    let config = "{\"Network\": \"172.21.0.0/16\", \"Backend\": {\"Type\": \"vxlan\", \"VNI\": 2}}";
    machine.run(&format!(". /etc/profile.d/weft-cli.sh; cli set /blue/network/config '{config}'"))?.ok()?;
    machine.run(&commands.to_string())?.ok()?;
    wait_for("two VXLAN devices on the same port", TIMEOUT, || {
        // Debian 11's `ip` does not print the port of such a device. A second one can be up only if they
        // share it.
        let found = machine.run("ip -brief link show up type vxlan | wc -l")?;
        ensure!(found.ok()? == "2\n", "{found}: {}", machine.run("journalctl -u overlayd-blue -n 20")?);
        Ok(())
    })?;
    let list = "/etc/cni/net.d/20-blue.conflist";
    machine.run(&format!("rm {list}"))?.ok()?;
    wait_for("the second network's CNI config to be restored", TIMEOUT, || {
        expect_output(
            &machine.run(&format!("cat {list} /var/lib/weft/cni{list}"))?,
            "\"bridge\": \"cni-2\"",
        )?;
        machine
            .run(&format!("systemctl is-active --quiet overlayd-filter-blue && test -e {list}"))?
            .ok()
            .map(drop)
    })?;
    let remove =
        "systemctl disable --now overlayd-blue; systemctl stop overlayd-cni-blue overlayd-filter-blue
        rm /etc/systemd/system/*-blue.service /etc/weft/blue.env /etc/cni/net.d/*blue* /run/flannel/*blue* \
            && systemctl daemon-reload
        ip link delete flannel.2";
    machine.run(remove)?.ok()?;
    Ok(())
}

fn wait_for_firewall_rules(machine: &Machine) -> Result<()> {
    wait_for("the firewall rules", TIMEOUT, || {
        let rules = machine.run("iptables -S FORWARD; iptables -t nat -S POSTROUTING")?;
        expect_output(&rules, "-A FORWARD -s 172.17.0.0/16 -j ACCEPT")?;
        expect_output(
            &rules,
            "-A POSTROUTING ! -s 172.17.0.0/16 -d 172.17.0.0/16 -m comment --comment overlayd-172-17-0-0-16 \
             -j MASQUERADE",
        )
    })
}

/// Freezes each long-running service. overlayd is not ready at that time, because it waits for the frozen
/// store.
fn frozen_services_are_restarted(machine: &Machine) -> Result<()> {
    let freeze = r"
        freeze() { pid=$(systemctl show --value --property=MainPID $1); kill -STOP $pid; echo $pid; }
        systemctl start weft-containers
        freeze store
        systemctl stop overlayd
        systemctl start --no-block overlayd
        until journalctl -u overlayd | grep -q 'running from the saved state'; do sleep 1; done
        freeze overlayd
        freeze weft-containers";
    let frozen = machine.run(freeze)?;

    for pid in frozen.ok()?.lines() {
        wait_for("the watchdog", TIMEOUT, || machine.run(&format!("test ! -e /proc/{pid}"))?.ok().map(drop))?;
    }
    wait_for("the restarts", TIMEOUT, || {
        expect_output(
            &machine.run("systemctl is-active store overlayd weft-containers")?,
            "active\nactive\nactive\n",
        )
    })?;

    // The unit's sandbox hides the boot ID that systemd-nspawn has given to the machine.
    let has_boot_id = "grep -r $(tr -d - </proc/sys/kernel/random/boot_id) /run/weft-containers";
    wait_for("a list with the machine's boot ID", TIMEOUT, || machine.run(has_boot_id)?.ok().map(drop))?;
    machine.run("systemctl stop weft-containers")?.ok().map(drop)
}
