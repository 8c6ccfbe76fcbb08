//! Tests that `cli deploy` notices each change of an image, and of a build's inputs. These scenarios run on
//! the hosts of `image_stores`: web1 has `BuildKit` and the containerd store, and web2 has Docker 20.10.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weft_tests::fabric::HOSTS;
use weft_tests::wait::{TIMEOUT, wait_for};

use super::{Scenario, Site};

pub(super) const SCENARIOS: [Scenario; 4] = [
    ("an image's configuration", configuration),
    ("a build from a URL", remote_context),
    ("another service as a context", service_context),
    ("a failed first build", failed_first_build),
];

const SETTINGS: &str =
    "HEALTHCHECK --interval=1s --start-interval=1s CMD true\nSTOPSIGNAL SIGINT\nVOLUME /data\nEXPOSE 80\n";

fn write_project(site: &Site<'_>, project: &str, mut services: Value) -> Result<()> {
    services["app"]["command"] = json!(["sleep", "9999"]);
    services["app"]["init"] = true.into();
    site.write(&format!("{project}/compose.yaml"), &json!({"services": services}).to_string())
}

fn deploy(site: &Site<'_>, arguments: &str, text: &str) -> Result<String> {
    Ok(site.expect(&format!("cli deploy {arguments} --yes --drain-wait 1ms"), 0, text)?.stdout)
}

/// Deploys a project that must keep its containers, and returns the output.
fn deploy_unchanged(site: &Site<'_>, project: &str) -> Result<String> {
    let before = site.containers(project)?;
    let output = deploy(site, project, "is up to date")?;
    ensure!(site.containers(project)? == before, "a replica was replaced: {output}");
    Ok(output)
}

fn configuration(site: &Site<'_>) -> Result<()> {
    let expect_signal = |expected: &str| {
        for host in [0, 1] {
            let script = "docker inspect -f '{{.Config.StopSignal}}' $(docker ps -qf name=configured-app)";
            let signal = site.on(host, script)?;
            ensure!(signal == expected, "web{} has the stop signal {signal:?}", host + 1);
        }
        Ok(())
    };

    let app = json!({"build": ".", "x-hosts": "all", "mac_address": "02:00:00:00:00:07", "ports": ["81:80"]});
    write_project(site, "configured", json!({"app": app}))?;
    let dockerfile = "FROM busybox\nCOPY compose.yaml /\n";
    site.write("configured/Dockerfile", dockerfile)?;
    let accepting = "configured --accept ignored-mac-address";
    let output = deploy(site, accepting, "app opens 81/tcp on every public address of web1 and web2")?;

    // The Docker of Debian 12 ignores `mac_address`, and that of Debian 13 applies it.
    let script = "docker exec $(docker ps -qf name=configured-app) busybox cat /sys/class/net/eth0/address";
    let lacks_address = site.on(1, script)? != "02:00:00:00:00:07";
    ensure!(output.contains("app does not get its mac_address on web2,") == lacks_address, "{output}");

    // All layers come from the cache, so the image also keeps its date.
    site.write("configured/Dockerfile", &[dockerfile, SETTINGS].concat())?;
    if lacks_address {
        site.expect("cli deploy configured --yes", 3, "add --accept ignored-mac-address")?;
    }
    deploy(site, accepting, "is deployed")?;
    expect_signal("SIGINT")?;
    let output = deploy_unchanged(site, "configured")?;
    ensure!(!output.contains("Note:") && !output.contains("has built"), "{output}");

    deploy(site, "--rollback configured --accept-data app", "is deployed")?;
    expect_signal("")
}

fn remote_context(site: &Site<'_>) -> Result<()> {
    let publish = |version: &str| {
        let files = format!("printf 'FROM busybox\\nCOPY version /' >Dockerfile; echo {version} >version");
        site.on(0, &format!("mkdir -p /srv/www; cd /srv/www; {files}; tar -cf app.tar Dockerfile version"))
    };
    publish("first")?;
    site.on(0, "systemd-run busybox httpd -f -p 8099 -h /srv/www")?;
    wait_for("the web server", TIMEOUT, || site.on(0, "ss -ltn | grep :8099"))?;

    // Each host has another builder.
    for host in ["web1", "web2"] {
        let project = &format!("remote-{host}");
        let app = json!({"build": format!("http://{}:8099/app.tar", HOSTS[0]), "x-hosts": host});
        write_project(site, project, json!({"app": app}))?;
        deploy(site, project, "is deployed")?;
        let output = deploy_unchanged(site, project)?;
        ensure!(output.contains("has built"), "{output}");

        publish(&format!("for-{host}"))?;
        deploy(site, project, "is deployed")?;
        site.expect(&format!("cli exec app.{project} busybox cat /version"), 0, &format!("for-{host}"))?;
    }
    Ok(())
}

fn service_context(site: &Site<'_>) -> Result<()> {
    let base = json!({"build": {"dockerfile_inline": "FROM foundation"}, "scale": 0});
    let build = json!({"dockerfile_inline": "FROM base", "additional_contexts": {"base": "service:base"}});
    write_project(site, "layered", json!({"base": base, "app": {"build": build}}))?;

    for version in ["first", "second"] {
        site.on(0, &format!("printf 'FROM busybox\\nENV V={version}' | docker build -q -t foundation -"))?;
        deploy(site, "layered --host web1", "is deployed")?;
        site.expect("cli exec app.layered busybox env", 0, &format!("V={version}"))?;
    }
    deploy_unchanged(site, "layered").map(drop)
}

fn failed_first_build(site: &Site<'_>) -> Result<()> {
    let copies = |host| site.on(host, "find /var/lib/docker /srv/weft -name leaked-file");

    for (host, name) in [(0, "web1"), (1, "web2")] {
        let app = json!({"build": {"context": ".", "network": "none"}, "x-hosts": name});
        write_project(site, "failing", json!({"app": app}))?;
        site.write("failing/leaked-file", "hunter2")?;
        site.write("failing/Dockerfile", "FROM busybox\nCOPY leaked-file /\nRUN exit 7\n")?;
        site.expect("cli deploy failing --yes", 3, "exit 7")?;
        ensure!(!copies(host)?.is_empty(), "the test does not find the cache on {name}");

        site.expect("cli undeploy failing --yes", 0, "failing is removed")?;
        // containerd deletes its snapshots in the background.
        wait_for("an empty cache", TIMEOUT, || {
            let left = copies(host)?;
            ensure!(left.is_empty(), "{name} still has {left}");
            Ok(())
        })?;
    }
    site.expect("cli undeploy failing --yes", 0, "nothing to do").map(drop)
}
