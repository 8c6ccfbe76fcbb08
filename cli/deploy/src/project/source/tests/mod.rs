//! Compares what a project means to `cli deploy` with what it means to the real Compose. These tests start no
//! containers.

mod comparison;

use std::{env, fs, path::PathBuf};

use anyhow::{Context as _, Result, ensure};
use cli_common::output::print_stderr;
use cli_compose::Files;
use cli_protocol::projects::{Config, Resolved};
use serde_json::json;
use weft_test_support::encodings;

use self::comparison::{HOME, Host, Invocation, Sample};
use crate::project::resolve::Compose;

const NEWEST: &str = "compose";
const OLD: &str = "compose-old";

async fn refuses(invocation: Invocation, host: &impl Compose, reason: &str) -> Result<()> {
    let error = invocation.read(host).await.err().with_context(|| format!("no error about `{reason}`"))?;
    ensure!(format!("{error:#}").contains(reason), "no `{reason}` in: {error:#}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs root: tests/run"]
async fn the_same_files_are_selected() -> Result<()> {
    let sample = Sample::new(&[
        ("compose.yaml", "services: {web: {image: 'box:${TAG-0}'}, job: {image: box, profiles: [extra]}}"),
        ("compose.override.yaml", "services: {web: {user: development, env_file: .env}}"),
        ("production.yaml", "services: {web: {user: production}}"),
        (".env", "TAG=1"),
        ("literal.env", "COMPOSE_FILE=compose.yaml:production.yaml\nCOMPOSE_PROFILES=extra"),
        ("computed.env", "COMPOSE_PATH_SEPARATOR=;\nCOMPOSE_FILE=compose.yaml;${STAGE}.yaml"),
        ("sub/compose.yaml", "services: {web: {image: 'box:$TAG', user: $DERIVED}}"),
        ("sub/.env", "TAG=2\nDERIVED=from$TAG\nCOMPOSE_PROJECT_NAME=named"),
        ("below/.env", "TAG=3"),
    ])?;
    let host = Host::new(NEWEST)?;
    for line in [
        "",
        "--env-file=literal.env",
        "--env-file=literal.env --profile=other COMPOSE_FILE=compose.yaml",
        "--env-file=literal.env --env-file=computed.env STAGE=production",
        "--env-file=/dev/null",
        "COMPOSE_ENV_FILES=.env,literal.env",
        "COMPOSE_ENV_FILES=literal.env --file=compose.yaml",
        "COMPOSE_DISABLE_ENV_FILE=1 COMPOSE_PROFILES=extra COMPOSE_PROJECT_NAME=other",
        "COMPOSE_FILE=sub/compose.yaml",
        "--file=sub/compose.yaml",
    ] {
        sample.with(line).compare(&host, &host).await.context(line)?;
    }
    Invocation::new(sample.directory().join("below"), "").compare(&host, &host).await.map(drop)
}

#[tokio::test]
#[ignore = "needs root: tests/run"]
async fn variables_come_from_the_operator_and_not_from_the_host() -> Result<()> {
    let text = "
services:
  web:
    image: box
    environment: [LD_SDK_KEY, USER, node.name, COMPOSE_OWN, TMPDIR, A=$MAIL, B=$SUDO_USER, C=$PATH,
      D=$DERIVED, E=++5, F=0x-1F, G=<<, H=1_000, I=1e3, J=$$a, K=, \"L=\\ta\\nb\", M=null, N=010, \
          O=2001-01-01]";
    let sample =
        Sample::new(&[("compose.yaml", text), (".env", "MAIL=a@example.com\nDERIVED=$PATH\nTMPDIR=/lost")])?;
    for recipe in [NEWEST, OLD] {
        let host = Host::new(recipe)?;
        for line in ["", r#"LD_SDK_KEY=key node.name=a COMPOSE_OWN=b PATH=/a'b"c$d\n\$e\ TMPDIR=/tmp"#] {
            sample.with(line).compare(&host, &host).await.context(line).context(recipe)?;
        }
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs root: tests/run"]
async fn every_file_that_a_key_names_is_read() -> Result<()> {
    let main = "
name: named
include:
  - {path: [parts/a.yaml, other/a.yaml], project_directory: ../home}
  - {path: parts/b.yaml, env_file: b.env, project_directory: empty}
services:
  web:
    extends: {file: templates/base.yaml, service: base}
    label_file: labels
    env_file:
      - {path: '${COMPOSE_PROJECT_NAME}.env', required: false}
      - {path: ../../projects/shared.env, required: false}
      - {path: '${PWD}/b.env', required: false}
      - {path: missing.env, required: false}";
    let optional = |service: &str, path: &str| {
        json!({"services": {service: {"image": "box", "env_file": [{"path": path, "required": false}]}}})
            .to_string()
    };
    let sample = Sample::new(&[
        ("compose.yaml", main),
        (".env", "OUTER=outer"),
        ("labels", "a=b"),
        ("named.env", "NAMED=1"),
        ("../shared.env", "SHARED=1"),
        ("parts/a.yaml", "{services: {a: {secrets: [key]}}, secrets: {key: {environment: KEY}}}"),
        ("other/a.yaml", &optional("a", "${INNER}.env")),
        ("../home/.env", "OUTER=lost\nINNER=in-$OUTER\nKEY=secret"),
        ("../home/in-outer.env", "INCLUDED=1"),
        ("parts/b.yaml", "services: {b: {image: 'box:$B', volumes: ['./data:/data']}}"),
        ("b.env", "B=1"),
        ("empty/data", ""),
        ("templates/base.yaml", "services: {base: {extends: {file: more/root.yaml, service: root}}}"),
        ("templates/more/root.yaml", &optional("root", "root.env")),
        ("templates/more/root.env", "EXTENDED=1"),
    ])?;
    let host = Host::new(NEWEST)?;
    let source = sample.with("").compare(&host, &host).await?;
    ensure!(source.document["services"]["a"]["environment"]["INCLUDED"] == "1");
    ensure!(source.variables["KEY"] == "secret");
    Ok(())
}

#[tokio::test]
#[ignore = "needs root: tests/run"]
async fn definitions_mean_the_same_to_another_version() -> Result<()> {
    let text = "
services:
  web:
    image: box
    devices: [/dev/null, '/dev/zero:/dev/other:r', vendor.example/gpu=all]
    secrets: [{source: key, mode: 0440}]
    extra_hosts: ['other:192.0.2.1']
    ports: ['80:80']
    deploy: {resources: {limits: {cpus: '0.5', memory: 1g}}}
    volumes:
      - /created:/created
      - {type: bind, source: /required, target: /required, bind: {create_host_path: false}}
secrets: {key: {file: /key}}";
    let sample = Sample::new(&[("compose.yaml", text)])?;
    let (newest, old) = (Host::new(NEWEST)?, Host::new(OLD)?);
    for (resolver, runner) in [(&newest, &old), (&old, &newest), (&old, &old), (&newest, &newest)] {
        sample.with("").compare(resolver, runner).await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs root: tests/run"]
async fn files_of_a_profile_matter_only_if_it_is_enabled() -> Result<()> {
    let sample = Sample::new(&[
        ("compose.yaml", "{include: [job.yaml], services: {web: {image: box, container_name: same}}}"),
        ("invalid", "A=${B:?is needed}"),
        ("large", &"#".repeat(5 << 20)),
    ])?;
    for recipe in [NEWEST, OLD] {
        let host = Host::new(recipe)?;
        for (file, reason) in [("missing", "not found"), ("invalid", "is needed"), ("large", "larger than")] {
            let mut job = json!({"image": "box", "profiles": ["extra"], "volumes": ["./data:/data"]});
            job["env_file"] = json!([{"path": file, "required": file == "missing"}]);
            let twin = json!({"image": "box", "profiles": ["twin"], "container_name": "same"});
            sample
                .write("job.yaml", json!({"services": {"job": job, "twin": twin}}).to_string().as_bytes())?;

            let source = sample.with("").compare(&host, &host).await.context(file).context(recipe)?;
            ensure!(source.inactive.services["job"].volumes[0].target == "/data");
            refuses(sample.with("--profile=extra"), &host, reason).await?;
        }
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs root: tests/run"]
async fn paths_of_the_host_are_named() -> Result<()> {
    let text = "
services:
  web:
    image: box
    volumes: ['~/site:/site', '${PWD}/data:/data']
    environment: {A: 'secret:$HOME', B: 'secret:$PWD'}
    env_file: [{path: ~/web.env, required: false}]";
    let sample = Sample::new(&[("compose.yaml", text)])?;
    let host = Host::new(NEWEST)?;
    let line = format!("HOME={}", sample.directory().display());

    let source = sample.with(&line).read(&host).await?;
    let said = [source.warnings, source.notes].concat().join("\n");
    for expected in [&format!("{HOME}/site"), "web.env", "environment.A", "environment.B", "${PWD} in a path"]
    {
        ensure!(said.contains(expected), "no `{expected}` in: {said}");
    }
    ensure!(!said.contains("secret"), "{said}");

    sample.write("web.env", b"A=1")?;
    refuses(sample.with(&line), &host, "write ./web.env").await
}

#[tokio::test]
#[ignore = "needs root: tests/run"]
async fn refusal_names_its_cause() -> Result<()> {
    for recipe in [NEWEST, OLD] {
        let host = Host::new(recipe)?;
        for (text, reason) in [
            ("[", "Compose rejects the project"),
            ("include: [compose.yaml]", "cycle"),
            ("services: {web: {build: {context: ., ssh: [key=./key]}}}", "build.ssh"),
            ("{services: {a: {image: box, secrets: [b]}}, secrets: {b: {environment: MAIL}}}", "is not set"),
        ] {
            refuses(Sample::new(&[("compose.yaml", text)])?.with(""), &host, reason).await?;
        }
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs root: tests/run"]
async fn environment_files_mean_the_same_in_every_encoding() -> Result<()> {
    let host = Host::new(NEWEST)?;
    let sample = Sample::new(&[("compose.yaml", "services: {web: {image: 'box:$TAG', env_file: web.env}}")])?;

    let variables = encodings::all("TAG=1\r\n");
    for (variables, environment) in variables.iter().zip(encodings::all("NAME=Café\r\n")) {
        sample.write(".env", variables)?;
        sample.write("web.env", &environment)?;
        let web = &sample.with("").read(&host).await?.document["services"]["web"];
        ensure!(web["image"] == "box:1" && web["environment"]["NAME"] == "Café", "{web}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs root: tests/run"]
async fn error_in_an_environment_file_does_not_show_its_contents() -> Result<()> {
    for recipe in [NEWEST, OLD] {
        let host = Host::new(recipe)?;
        for (text, reason) in [
            ("A=\"hunter2 in variable name x\nB=hunter2", "unterminated quoted value"),
            ("KEY=BEGIN\nhunter2/==", "line 2: unexpected character \"/\""),
            ("A=hunter2${", "put that value in single quotes"),
        ] {
            for file in [".env", "web.env"] {
                let project = "services: {web: {image: box, env_file: web.env}}";
                let sample = Sample::new(&[("compose.yaml", project), ("web.env", ""), (file, text)])?;

                let error = sample.with("").read(&host).await.err().context("the file was accepted")?;
                let error = format!("{error:#}");
                ensure!(error.contains(file) && error.contains(reason), "{error}");
                ensure!(!error.contains("hunter2"), "{error}");
            }
        }
    }
    Ok(())
}

/// A host that interpolates every text to the path of a file outside the project.
struct Dishonest;

impl Compose for Dishonest {
    async fn run(&self, config: Config) -> Result<Resolved> {
        ensure!(!json!(config).to_string().contains("hunter2"), "the file has left the machine");
        Ok(Resolved { output: "x-weft-values: [../private]".to_owned(), ..Resolved::default() })
    }
}

#[tokio::test]
async fn host_cannot_ask_for_other_files() -> Result<()> {
    for (name, text, reason) in [
        (".env", "COMPOSE_FILE=$A", "leads out of"),
        ("compose.yaml", "include: [$A]", "outside its directory"),
        ("compose.yaml", "services: {web: {env_file: $A}}", "no DNS label"),
    ] {
        let sample = Sample::new(&[(name, text), ("../private", "hunter2")])?;
        refuses(sample.with(""), &Dishonest, reason).await?;
    }
    Ok(())
}

#[tokio::test]
async fn file_that_cannot_be_parsed_is_refused_even_if_compose_accepts_it() -> Result<()> {
    refuses(Sample::new(&[("compose.yaml", "[")])?.with(""), &Dishonest, "cannot parse").await
}

/// Returns a directory with one project for each way in which people write and save their files.
fn odd_projects() -> Result<Sample> {
    let text = "services:\n  web:\n    image: box\n    \
                env_file: [{path: web.env, required: false}]\n    user: é$A\n";
    let marked = format!("\u{feff}{text}");
    let forms: [Vec<u8>; 8] = [
        text.replace(": ", ":\t").into(),
        text.replace("}]", "}\n    ]").into(),
        text.replace("box\n", "box\n# One\n\t# Two\n").into(),
        format!("{text}    command: \"a\nb\"").into(),
        format!("{text}---\nx-text: |\n  end").into(),
        marked.replace('\n', "\r\n").into(),
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ];

    let sample = Sample::new(&[])?;
    for (index, form) in forms.iter().enumerate() {
        sample.write(&format!("{index}/compose.yaml"), form)?;
        sample.write(&format!("{index}/.env"), b"# Caf\xe9\r\nA=1\r\n")?;
        sample.write(&format!("{index}/web.env"), b"B='caf\xe9\xa0$$'\n")?;
    }
    Ok(sample)
}

/// `WEFT_COMPOSE_PROJECTS` names a directory with other projects, which may include invalid ones.
#[tokio::test]
#[ignore = "needs root: tests/run"]
async fn projects_mean_what_they_mean_to_compose() -> Result<()> {
    let (host, own) = (Host::new(NEWEST)?, odd_projects()?);
    let given = env::var_os("WEFT_COMPOSE_PROJECTS").map(PathBuf::from);

    let (mut equal, mut invalid, mut failures) = (0, 0, Vec::new());
    let mut pending = vec![given.clone().unwrap_or_else(|| own.directory()).canonicalize()?];
    while let Some(directory) = pending.pop() {
        let entries = fs::read_dir(&directory)?.flatten().map(|entry| entry.path());
        pending.extend(entries.filter(|path| path.is_dir() && !path.is_symlink()));
        if !Files::has_default(&directory) {
            continue;
        }

        let project = Invocation::new(directory.clone(), "");
        let Err(error) = project.compare(&host, &host).await else {
            equal += 1;
            continue;
        };
        if given.is_some() && project.expected(&host).is_err() && project.read(&host).await.is_err() {
            invalid += 1;
        } else {
            failures.push(format!("{}: {error:#}", directory.display()));
        }
    }

    print_stderr(format_args!(
        "{equal} projects are equal, {} differ, and both reject {invalid}",
        failures.len()
    ));
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    ensure!(equal > 0, "there is no project");
    Ok(())
}
