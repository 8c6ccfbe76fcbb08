//! `cli overlay acknowledge`: accepts that a protection has ended, which resolves the problem
//! `protection-ended`.

use std::io::Write;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use cli_common::{
    connect::StoreArgs,
    exit::Exit,
    network::Network,
    output::{OutputFormat, print_json},
    protection,
};
use overlay_api::protection::{Protection, Protections};
use serde_json::json;

/// Accept that encryption or isolation has ended
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  cli overlay acknowledge encryption

Hosts report the error protection-ended if they lose a protection that no command turned off by name. This \
command resolves the error on all hosts. It does not cover a later loss. See `cli help security`.

Exit codes: 0 acknowledged; 1 refused, or the store is unreachable; 2 usage")]
pub(crate) struct AcknowledgeArgs {
    /// The protections that have ended
    #[arg(required = true, value_name = "PROTECTION", value_parser = protection::name_parser())]
    ended: Vec<Protection>,
    /// Key prefix of the overlay network in the store [default: the local overlayd's, or /coreos.com/network]
    #[arg(long, value_name = "KEY")]
    prefix: Option<String>,
    #[command(flatten)]
    pub(crate) store: StoreArgs,
}

pub(crate) async fn run(args: &AcknowledgeArgs, out: &mut (dyn Write + Send)) -> Result<Exit> {
    let Some(network) = Network::open(&args.store, args.prefix.as_deref()).await? else {
        return Ok(Exit::Usage);
    };
    let key = format!("{}/config", network.prefix);
    let (config, _) = network
        .with_timeout(network.keys.value(&key))
        .await?
        .with_context(|| format!("cannot read {key}"))?;
    let config = config.with_context(|| format!("there is no network config at {key}: correct --prefix"))?;
    let ended: Protections = args.ended.iter().copied().collect();
    if let Some(enabled) = Protection::in_text(&config).intersection(&ended).next() {
        bail!(
            "the network config enables {enabled}: restart overlayd as `cli health` describes, or turn \
             {enabled} off with `cli overlay config`"
        );
    }
    network.with_timeout(protection::acknowledge(&network.store, &network.prefix, &ended)).await??;
    if args.store.output == OutputFormat::Json {
        print_json(out, &json!({"acknowledged": ended}))?;
    } else {
        ended.iter().try_for_each(|protection| writeln!(out, "acknowledged: {}", protection.loss()))?;
    }
    Ok(Exit::Success)
}
