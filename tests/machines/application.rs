//! The guide's application under load, while its hosts stop, leave and return. `bench/` counts the requests that fail.

use anyhow::{Context as _, Result, ensure};
use weft_tests::application::Application;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::wait::{PATIENCE, wait_for};

/// The containers that run on a host, with their addresses.
const RUNNING: &str = "docker inspect --format '{{.Name}} {{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' $(docker ps --quiet) | sort";

fn survives(
    app: &mut Application<'_>,
    what: &str,
    event: fn(&mut Application<'_>) -> Result<()>,
) -> Result<()> {
    let outcome = app.under_load(event).context(what.to_owned())?;
    ensure!(outcome.wrong == 0, "{what}: {outcome:?}");
    Ok(())
}

#[test]
fn no_request_reaches_another_projects_database() -> Result<()> {
    let fabric = Fabric::new(&HOSTS)?;
    let app = &mut Application::new(&fabric, true)?;
    app.start_on_weft()?;
    app.types("cli cluster backup before.db")?.ok()?;
    survives(app, "a deploy and a restore", |app| {
        app.deploy_again()?;
        app.types("cli cluster restore before.db --yes")?.ok().map(drop)
    })?;

    survives(app, "a shutdown and a power cut", |app| {
        app.shut_down(1)?;
        let told = app.types("cli containers")?;
        ensure!(!told.ok()?.contains("web2  shop-web-1 ") || told.stdout.contains("(stopping)"), "{told}");
        for at in [0, 2] {
            app.cut_power(at)?;
        }
        // The application's Redis comes last.
        [0, 1].into_iter().try_for_each(|at| app.boot(at))?;
        wait_for("a replica without its database", PATIENCE, || {
            let page = app.machine(0)?.run("busybox timeout 5 busybox wget -qO- http://127.0.0.1/")?;
            ensure!(page.ok()?.contains("no database"), "{page}");
            Ok(())
        })?;
        app.boot(2)
    })?;
    app.wait_for_both_replicas()?;

    let running = |app: &Application<'_>| anyhow::Ok(app.machine(1)?.run(RUNNING)?.ok()?.to_owned());
    survives(app, "a removal", |app| {
        app.types("cli cluster remove web2 --yes --restart-docker")?.ok().map(drop)
    })?;
    let alone = running(app)?;
    ensure!(alone.matches(" 172.18.").count() == 2, "{alone}");
    app.machine(1)?.run("docker exec shop-web-1 busybox ping -c 1 cache")?.ok()?;
    app.types(&format!("cli cluster up root@{} --yes --restart-docker", HOSTS[1]))?.ok()?;
    let back = running(app)?;
    ensure!(back.matches(" 172.17.").count() == 2, "{back}");
    app.wait_for_both_replicas()
}
