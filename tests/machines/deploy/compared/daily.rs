//! Ends a history with `stop`, `run`, `exec`, `start` and `restart` on both sides.
//!
//! Each command must have the same exit code, run the same hooks and jobs, and leave the same services
//! running with the same files. The programs of `run` and `exec` must also print the same.

use anyhow::{Context as _, Result, ensure};

use super::counts;
use super::differences::{NO_JOB, STAYS_STOPPED, named};
use super::generate::Generator;
use super::hosts::{self, CLUSTER, REFERENCE};
use super::project::Project;
use super::relations::HOOK_MARK;
use super::sides::{COMPOSE, Sides};
use super::tree::WRITTEN;

#[derive(Clone, Copy, PartialEq)]
enum Verb {
    Stop,
    Start,
    Restart,
    Run,
    Exec,
}

/// One command, in the words that both sides share.
struct Command<'p> {
    verb: Verb,
    /// The subcommand and its options.
    head: String,
    /// `None` means the whole project.
    service: Option<&'p String>,
    program: String,
}

pub(super) fn play(sides: &mut Sides<'_>, generator: &mut Generator, project: &Project) -> Result<()> {
    sides.log.push("--- daily commands".to_owned());
    // Compose ignores the containers of an omitted profile, but these commands of `cli` read no files.
    let has_omitted = sides.actual.iter().any(|container| {
        project.services.get(&container.service).is_none_or(|service| !project.is_enabled(service))
    });
    let verbs = if has_omitted {
        vec![Verb::Exec, Verb::Run]
    } else {
        generator.pick(&[
            vec![Verb::Stop, Verb::Run, Verb::Start, Verb::Exec],
            vec![Verb::Stop, Verb::Exec, Verb::Start, Verb::Restart],
            vec![Verb::Restart, Verb::Stop, Verb::Run],
            vec![Verb::Stop, Verb::Restart, Verb::Run],
        ])
    };

    take_events(sides, &[CLUSTER[0], CLUSTER[1], REFERENCE])?;
    for mut verb in verbs {
        // Compose fails to restart a stopped container that has a `pre_stop` hook.
        let has_stopped = sides.actual.iter().any(|container| !container.is_running());
        if verb == Verb::Restart && project.relations.has_hooks && has_stopped {
            verb = Verb::Start;
        }
        compare(sides, project, &choose(generator, project, verb))?;
    }
    Ok(())
}

fn choose<'p>(generator: &mut Generator, project: &'p Project, verb: Verb) -> Command<'p> {
    let mut names: Vec<&String> = project.services.keys().collect();
    names.retain(|name| project.services[*name].replicas > 0 && project.is_enabled(&project.services[*name]));

    // The last service has the most dependencies, and the first one the most dependents.
    let likely = if matches!(verb, Verb::Stop | Verb::Restart) { names[0] } else { names[names.len() - 1] };
    let any = generator.pick(&names);
    let service = generator.pick(&[likely, any]);
    let whole_project_percent = match verb {
        Verb::Stop => 60,
        Verb::Start | Verb::Restart => 25,
        Verb::Run | Verb::Exec => 0,
    };
    let service = if generator.chance(whole_project_percent) { None } else { Some(service) };

    let no_deps = if service.is_some() && generator.chance(20) { " --no-deps" } else { "" };
    let process = "-T -u 0 -w /etc -e ADDED=1";
    let head = match verb {
        Verb::Stop => "stop".to_owned(),
        Verb::Start => "start".to_owned(),
        Verb::Restart => format!("restart{no_deps}"),
        Verb::Run => format!("run --rm{no_deps} {process}"),
        Verb::Exec => format!("exec {process}"),
    };

    let mut script = format!(
        r#"echo "$@" $PWD $ADDED $IMAGE $RELEASE $STAGE $LEVEL $SENDER $LD_SDK_KEY
        busybox grep -rs ^{WRITTEN} /m | busybox sort; exit 7"#
    );
    if project.relations.has_hooks {
        script = format!("for try in $(busybox seq 60); do [ -e {HOOK_MARK} ] || sleep 1; done; {script}");
    }
    let has_program = matches!(verb, Verb::Run | Verb::Exec);
    let program = if has_program { format!("sh -c '{script}' sh -rf --user=x -T") } else { String::new() };
    Command { verb, head, service, program }
}

fn compare(sides: &mut Sides<'_>, project: &Project, command: &Command<'_>) -> Result<()> {
    let Command { verb, head, service, program } = command;
    let name = sides.name.clone();
    sides.counts.add(counts::COMMANDS);
    sides.counts.add(&format!("command: {}", head.split(' ').next().unwrap_or_default()));

    let own_options = match verb {
        Verb::Stop => "--yes",
        Verb::Start | Verb::Restart => "--yes --drain-wait 1ms",
        Verb::Run | Verb::Exec => "",
    };
    let target = service.map_or(name.clone(), |service| format!("{service}.{name}"));
    let line = format!("cli {head} {own_options} {target} {program} </dev/null");
    let actual = sides.site.run(&line)?;
    sides.log.push(format!("$ {line}\n{actual}"));

    let target = service.map_or("", String::as_str);
    let line = format!("{} {head} {target} {program} </dev/null", project.command(COMPOSE));
    let expected = sides.site.machine(REFERENCE)?.run(&format!("cd {}; {line}", hosts::directory(&name)))?;
    sides.log.push(format!("web3$ {line}\n{expected}"));

    ensure!(actual.code == expected.code, "the exit codes differ");
    ensure!(program.is_empty() || actual.stdout == expected.stdout, "the programs print different things");

    let mut expected_events = take_events(sides, &[REFERENCE])?;
    let said = format!("{}{}", actual.stdout, actual.stderr);
    for phrase in [NO_JOB, STAYS_STOPPED] {
        for service in named(&said, phrase) {
            sides.counts.add(&format!("named difference: {phrase}"));
            expected_events.retain(|event| event.split(' ').next() != Some(service));
            if phrase == STAYS_STOPPED {
                sides.compose(REFERENCE, project, &format!("stop {service}"))?;
            }
        }
    }

    let events = take_events(sides, &CLUSTER)?;
    ensure!(
        events == expected_events,
        "hooks and jobs differ:\n  Compose: {expected_events:?}\n  Weft:    {events:?}"
    );
    sides.compare(project, &[], &[]).with_context(|| format!("after `{head}`"))
}

/// Returns the hooks and jobs that have run on these hosts since the last call, in alphabetical order.
fn take_events(sides: &Sides<'_>, hosts: &[usize]) -> Result<Vec<String>> {
    let log = format!("{}/log", hosts::events(&sides.name));
    let mut events = Vec::new();
    for host in hosts {
        let lines = sides.site.on(*host, &format!("[ ! -e {log} ] || {{ cat {log}; rm {log}; }}"))?;
        events.extend(lines.lines().map(str::to_owned));
    }
    events.sort();
    Ok(events)
}
