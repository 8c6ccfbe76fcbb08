//! `cli overlay config`: shows the overlay's network config, which is a JSON value in the store, or changes
//! individual settings in it. [`cli_common::network_config`] computes the edited config, and this module
//! writes it with a compare-and-swap.

use std::io::Write;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use cli_common::{
    connect::StoreArgs,
    exit::Exit,
    network::Network,
    network_config::{Edited, Setting},
    output::{OutputFormat, print_json},
    protection,
};
use overlay_api::{
    config::network::NetworkConfig,
    keys::Condition,
    leases::events::listing_or_empty,
    protection::{Protection, Protections},
    services,
    wire::lease::leases_dir,
};
use serde_json::json;
use store_client::Printable;

/// Show the network config, or change individual settings
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  cli overlay config
  cli overlay config Backend.MTU=1400
  cli overlay config EnableIPv6=true IPv6Network=fd00:17::/48
  cli overlay config Backend.Type=wireguard --dry-run
  cli overlay config NonMasqueradeCIDRs='[\"192.168.1.0/24\"]'
  cli overlay config --unset Backend.MTU

All other keys are preserved. When Backend.Type changes, the tunnel keeps its UDP port, and keys that apply \
only to the old backend are removed. Each host applies the new config when its overlayd restarts, and \
NonMasqueradeCIDRs at once. Secrets are shown as ***.

Exit codes: 0 shown or changed; 1 refused, or the store is unreachable; 2 usage")]
pub(crate) struct ConfigArgs {
    /// The keys to set; `cli help overlayd` lists them
    #[arg(value_name = "KEY=VALUE", value_parser = Setting::parse)]
    settings: Vec<Setting>,
    /// Remove this key, so that its default applies
    #[arg(long, value_name = "KEY")]
    unset: Vec<String>,
    /// Allow switching an encrypted network to a backend without encryption
    #[arg(long)]
    end_encryption: bool,
    /// Show the change without writing it
    #[arg(long)]
    dry_run: bool,
    /// Key prefix of the overlay network in the store [default: the local overlayd's, or /coreos.com/network]
    #[arg(long, value_name = "KEY")]
    prefix: Option<String>,
    #[command(flatten)]
    pub(crate) store: StoreArgs,
}

pub(crate) async fn run(args: &ConfigArgs, out: &mut (dyn Write + Send)) -> Result<Exit> {
    let Some(network) = Network::open(&args.store, args.prefix.as_deref()).await? else {
        return Ok(Exit::Usage);
    };
    let keys = &network.keys;
    let key = format!("{}/config", network.prefix.trim_end_matches('/'));
    let stored = match network.with_timeout(keys.get(&key)).await? {
        Err(error) if error.is_key_not_found() => {
            bail!("there is no network config at {key}: correct --prefix, or see `cli help overlayd`")
        }
        read => read.with_context(|| format!("cannot read {key}"))?.node.unwrap_or_default(),
    };
    let text = stored.value.unwrap_or_default();
    let out = &mut Printable::lines(out);
    let is_json = args.store.output == OutputFormat::Json;
    let unset = args.unset.iter().map(|key| Setting(key.clone(), None));
    let settings: Vec<Setting> = unset.chain(args.settings.iter().cloned()).collect();
    if settings.is_empty() {
        let redacted = cli_common::network_config::redacted(&text)?;
        if is_json {
            print_json(out, &redacted)?;
        } else {
            format!("{redacted:#}").lines().try_for_each(|line| writeln!(out, "{line}"))?;
        }
        return Ok(Exit::Success);
    }

    let edited = cli_common::network_config::edit(&text, &settings).context("nothing is changed")?;
    ensure!(
        !edited.ends_encryption || args.end_encryption,
        "nothing is changed: the containers' packets would no longer be encrypted. If you want that, add \
         --end-encryption"
    );
    if edited.ends_encryption {
        check_no_host_is_behind_nat(&network).await.context("nothing is changed")?;
    }
    check_services(&network, &text, &edited.text).await.context("nothing is changed")?;
    let is_written = !args.dry_run && !edited.changes.is_empty();
    if is_written {
        let written = keys.put(&key, edited.text.clone(), None, Condition::Unchanged(stored.modified_index));
        let unknown = || format!("{key} may have been changed: `cli overlay config` shows it");
        match network.with_timeout(written).await.with_context(unknown)? {
            // etcd's error 101 means that the comparison of a compare-and-swap failed.
            Err(error) if error.api_code() == Some(101) => {
                bail!("{key} was changed by another client: review it and try again")
            }
            Err(error) if error.is_unavailable() => return Err(error).with_context(unknown),
            written => drop(written.with_context(|| format!("cannot write {key}"))?),
        }
    }
    if !args.dry_run {
        let ended = &named_protections(args, &settings) - &Protection::in_text(&edited.text);
        let acknowledged =
            network.with_timeout(protection::acknowledge(&network.store, &network.prefix, &ended)).await;
        let unfinished =
            "the config is written, but hosts will report protection-ended until you run this command again";
        acknowledged.context(unfinished)?.context(unfinished)?;
    }
    let Edited { changes, to_open, restarts_overlayd, restarts_containers, .. } = &edited;
    if is_json {
        let config = cli_common::network_config::redacted(&edited.text)?;
        let report = json!({
            "written": is_written,
            "config": config,
            "changes": changes,
            "to_open": to_open,
            "restarts_overlayd": restarts_overlayd,
            "restarts_containers": restarts_containers,
        });
        print_json(out, &report)?;
    } else if changes.is_empty() {
        writeln!(out, "the network config has these values already")?;
    } else if !restarts_overlayd {
        changes.iter().try_for_each(|change| writeln!(out, "{change}"))?;
        writeln!(
            out,
            "{}. The hosts apply such a change without a restart",
            if is_written { "written" } else { "not written" }
        )?;
    } else {
        changes.iter().try_for_each(|change| writeln!(out, "{change}"))?;
        writeln!(
            out,
            "{}",
            if is_written {
                "written. To apply it, on every host:"
            } else {
                "not written. Applying it would require, on every host:"
            }
        )?;
        to_open.iter().try_for_each(|packets| writeln!(out, "  allow {packets} from the other hosts"))?;
        let then = if *restarts_containers { ", then the container runtime and the containers" } else { "" };
        writeln!(out, "  restart overlayd{then}")?;
    }
    Ok(Exit::Success)
}

/// Refuses to leave WireGuard while a host depends on it.
async fn check_no_host_is_behind_nat(network: &Network) -> Result<()> {
    let response = network.with_timeout(network.keys.list(&leases_dir(&network.prefix), false)).await?;
    let listing = match listing_or_empty(response) {
        // This user may have access only to the config.
        Err(error) if error.is_permission_denied() => return Ok(()),
        listing => listing.context("cannot read the leases")?,
    };

    if let Some(lease) = listing.leases.iter().find(|lease| lease.value.nat().is_some()) {
        bail!(
            "the host with the subnet {} is behind NAT, where only the wireguard backend reaches it. Remove \
             all such hosts from the cluster first",
            lease.subnet
        );
    }
    Ok(())
}

/// Refuses a change that would take an address or a published port away from a service.
async fn check_services(network: &Network, old: &str, new: &str) -> Result<()> {
    let new = NetworkConfig::parse(new)?;
    if !network.with_timeout(network.store.apis()).await??.v3 {
        return Ok(());
    }
    let registry = match network.with_timeout(services::store::read(&network.store, &network.prefix)).await? {
        // This user may have access only to the config. `cli health` then reports any conflict.
        Err(error) if !error.is_unavailable() => return Ok(()),
        read => read.context("cannot read the service addresses")?,
    };
    cli_common::network_config::check_services(&registry, NetworkConfig::parse(old).ok().as_ref(), &new)
}

/// Returns the protections that the command line names.
fn named_protections(args: &ConfigArgs, settings: &[Setting]) -> Protections {
    let names_isolation = settings.iter().any(|Setting(key, _)| key.eq_ignore_ascii_case("Isolate"));
    let encryption = args.end_encryption.then_some(Protection::Encryption);
    encryption.into_iter().chain(names_isolation.then_some(Protection::Isolation)).collect()
}
