//! Implements [`Cloud`] for the `aws-vpc` backend: reads and updates a VPC's route tables through the EC2
//! API, and disables the NIC's source/destination check.

mod credentials;
mod sign;

use std::net::IpAddr;

use hyper::{Method, Uri};
use overlay_types::Subnet;
use roxmltree::{Document, Node};

use self::credentials::CredentialsProvider;
use super::http::{Endpoint, sanitize};
use super::plan::{CloudState, Hop, Route};
use super::{Cloud, CloudError, now};

/// The maximum number of pages in a paginated response. A longer response is treated as a server error.
const MAX_PAGES: usize = 1000;
/// The XML fields of a route that identify a next hop other than an instance.
const OTHER_HOPS: [&str; 8] = [
    "natGatewayId",
    "gatewayId",
    "transitGatewayId",
    "vpcPeeringConnectionId",
    "localGatewayId",
    "carrierGatewayId",
    "coreNetworkArn",
    "egressOnlyInternetGatewayId",
];

/// An EC2 API client that manages the VPC routes of this instance.
pub(super) struct Aws {
    /// The route table IDs from `Backend.RouteTableID`. If there are none, the route table of the NIC's VPC
    /// subnet is used.
    tables: Vec<String>,
    /// This host's underlay address, which identifies its NIC.
    address: IpAddr,
    login: CredentialsProvider,
    /// The cached `(instance ID, region)` from the metadata service.
    identity: Option<(String, String)>,
    /// The ID of this host's NIC. [`Cloud::prepare_and_read`] sets it, and it is empty before the first call.
    nic: String,
}

/// The error from a failed EC2 call.
struct Ec2Error {
    /// EC2's error code, such as `InvalidRoute.NotFound`. Empty if EC2 did not return one.
    code: String,
    error: CloudError,
}

impl From<CloudError> for Ec2Error {
    fn from(error: CloudError) -> Self {
        Self { code: String::new(), error }
    }
}

impl From<Ec2Error> for CloudError {
    fn from(refusal: Ec2Error) -> Self {
        refusal.error
    }
}

/// Returns whether an EC2 error code means that the IAM policy does not allow the action.
fn is_forbidden(code: &str) -> bool {
    matches!(code, "UnauthorizedOperation" | "AccessDenied")
}

/// The instance's NIC (ENI) that carries the overlay.
struct Nic {
    id: String,
    subnet: String,
    vpc: String,
    /// Whether EC2 drops packets that are neither from nor to the NIC's own addresses, such as those of
    /// containers.
    source_dest_check: bool,
}

impl Aws {
    pub(super) fn new(tables: Vec<String>, address: IpAddr) -> Self {
        Self { tables, address, login: CredentialsProvider::default(), identity: None, nic: String::new() }
    }

    /// Returns the instance's ID and region, which are cached after the first successful call.
    async fn identity(&mut self) -> Result<(String, String), CloudError> {
        match &self.identity {
            Some(known) => Ok(known.clone()),
            None => Ok(self.identity.insert(credentials::identity().await?).clone()),
        }
    }

    /// Calls an EC2 action and returns the response body, which is valid XML.
    async fn call(&mut self, action: &str, fields: &[(&str, &str)]) -> Result<String, Ec2Error> {
        let (_, region) = self.identity().await?;
        let default_url = format!(
            "https://ec2.{region}.amazonaws.com{}",
            if region.starts_with("cn-") { ".cn" } else { "" }
        );
        let api = Endpoint::api(&["AWS_ENDPOINT_URL_EC2", "AWS_ENDPOINT_URL"], &default_url)?;
        let uri: Uri = format!("{}/", api.url).parse().map_err(|_| api.invalid_response("URL"))?;
        let (credentials, origin) = self.login.credentials().await?;
        let body = form_urlencoded::Serializer::new(String::new())
            .extend_pairs([("Action", action), ("Version", "2016-11-15")].iter().chain(fields))
            .finish();
        let headers = sign::headers(&credentials, (&region, "ec2"), &uri, &body, now());
        let headers: Vec<(&str, &str)> =
            headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let answer = api.request(Method::POST, "/", &headers, body).await?;
        let document = Document::parse(&answer.text)
            .map_err(|_| api.invalid_response(&format!("XML (status {})", answer.status)))?;
        if answer.status == 200 && document.root_element().has_tag_name(format!("{action}Response").as_str())
        {
            return Ok(answer.text);
        }
        let find =
            |name| document.descendants().find(|node| node.has_tag_name(name)).and_then(|node| node.text());
        let secrets = [&credentials.token, &credentials.secret, &credentials.key_id].map(String::as_str);
        let code = sanitize(find("Code").ok_or_else(|| api.invalid_response("result"))?, &secrets);
        let error = match code.as_str() {
            "RequestLimitExceeded" | "Throttling" => api.throttled(),
            // EC2 is eventually consistent, so the last read may have been stale.
            "RouteAlreadyExists" | "InvalidRoute.NotFound" => CloudError::Transient(format!("EC2 returned {code}")),
            code if is_forbidden(code) => CloudError::Permanent(format!("{origin} lacks a permission: allow ec2:{action}")),
            "RouteLimitExceeded" => CloudError::Permanent(
                "the route table is full: raise the \"Routes per route table\" quota, remove hosts that no longer exist, or use the vxlan backend"
                    .to_owned(),
            ),
            "AuthFailure" | "RequestExpired" | "ExpiredToken" | "SignatureDoesNotMatch" | "InvalidClientTokenId" => {
                let text = format!("EC2 rejected {origin} ({code}): check the credentials, and this host's clock");
                // If cached role credentials were used, a retry may fetch new ones.
                if self.login.invalidate() { CloudError::Transient(text) } else { CloudError::Permanent(text) }
            }
            _ => {
                let message = sanitize(find("Message").unwrap_or_default(), &secrets);
                CloudError::Permanent(format!("EC2 rejected {action} with {code}: {message}"))
            }
        };
        Err(Ec2Error { code, error })
    }

    /// Finds this host's NIC and disables its source/destination check. Returns the NIC, and a message for
    /// the operator if the check cannot be disabled.
    async fn prepare_nic(&mut self) -> Result<(Nic, Option<String>), CloudError> {
        let (instance, _) = self.identity().await?;
        let answer = self.call("DescribeInstances", &[("InstanceId.1", &instance)]).await?;
        let nic = find_nic(&answer, self.address).ok_or_else(|| {
            CloudError::Permanent(format!(
                "no NIC of the instance {instance} has the address {}: select the VPC interface with -iface",
                self.address
            ))
        })?;
        if !nic.source_dest_check {
            return Ok((nic, None));
        }
        let fields = [("NetworkInterfaceId", nic.id.as_str()), ("SourceDestCheck.Value", "false")];
        let problem = match self
            .call("ModifyNetworkInterfaceAttribute", &fields)
            .await
            .map_err(CloudError::from)
        {
            Ok(_) => None,
            Err(CloudError::Permanent(why)) => Some(format!(
                "the EC2 network interface {0} drops containers' packets, because its source/destination check is on: run `aws ec2 modify-network-interface-attribute --network-interface-id {0} --no-source-dest-check`. overlayd cannot disable the check, because {why}",
                nic.id
            )),
            Err(transient) => return Err(transient),
        };
        Ok((nic, problem))
    }

    /// Adds the route tables that match all `filters`, and their routes, to `state`. Each filter is a
    /// `(name, values)` pair, and matches if any of its values does.
    async fn read_tables(
        &mut self,
        filters: &[(&str, &[String])],
        view: &mut CloudState,
    ) -> Result<(), CloudError> {
        let mut fields = Vec::new();
        for (n, (name, values)) in (1..).zip(filters) {
            fields.push((format!("Filter.{n}.Name"), *name));
            fields.extend(
                (1..).zip(*values).map(|(m, value)| (format!("Filter.{n}.Value.{m}"), value.as_str())),
            );
        }
        let mut next: Option<String> = None;
        for _ in 0..MAX_PAGES {
            let page = next.as_deref().map(|token| ("NextToken", token));
            let fields: Vec<_> =
                fields.iter().map(|(name, value)| (name.as_str(), *value)).chain(page).collect();
            let answer = self.call("DescribeRouteTables", &fields).await?;
            next = add_tables(&answer, &self.nic, view);
            if next.is_none() {
                return Ok(());
            }
        }
        Err(CloudError::Transient("EC2 returned too many pages of route tables".to_owned()))
    }
}

impl Cloud for Aws {
    async fn read(&mut self) -> Result<CloudState, CloudError> {
        let (nic, problem) = self.prepare_nic().await?;
        self.nic = nic.id;
        let mut view = CloudState { problems: Vec::from_iter(problem), ..CloudState::default() };
        let named = self.tables.clone();
        if named.is_empty() {
            self.read_tables(&[("association.subnet-id", &[nic.subnet])], &mut view).await?;
            if view.tables.is_empty() {
                // A VPC subnet without an associated route table uses the VPC's main route table.
                let filters = [("association.main", &["true".to_owned()][..]), ("vpc-id", &[nic.vpc])];
                self.read_tables(&filters, &mut view).await?;
            }
            if view.tables.is_empty() {
                view.problems.push(
                    "no VPC route table was found for this instance: set Backend.RouteTableID".to_owned(),
                );
            }
        } else {
            // Use a filter, because a request that lists the IDs directly fails if one of the tables has been
            // deleted.
            self.read_tables(&[("route-table-id", &named)], &mut view).await?;
            for missing in named.iter().filter(|table| !view.tables.contains(table)) {
                view.problems.push(format!(
                    "the VPC route table {missing} does not exist: correct Backend.RouteTableID in the network config, \
                     and restart overlayd"
                ));
            }
        }
        Ok(view)
    }

    async fn set(&mut self, table: &str, subnet: Subnet, old: Option<&Route>) -> Result<(), CloudError> {
        let subnet = subnet.to_string();
        let nic = self.nic.clone();
        let fields =
            [("RouteTableId", table), ("DestinationCidrBlock", &subnet), ("NetworkInterfaceId", &nic)];
        if let Some(old) = old {
            match self.call("ReplaceRoute", &fields).await {
                // flannel's IAM policy does not allow `ReplaceRoute`, so delete and recreate the route.
                Err(refusal) if is_forbidden(&refusal.code) => self.delete(old).await?,
                outcome => return Ok(outcome.map(drop)?),
            }
        }
        Ok(self.call("CreateRoute", &fields).await.map(drop)?)
    }

    async fn delete(&mut self, route: &Route) -> Result<(), CloudError> {
        match self
            .call("DeleteRoute", &[("RouteTableId", &route.table), ("DestinationCidrBlock", &route.name)])
            .await
        {
            Err(refusal) if refusal.code != "InvalidRoute.NotFound" => Err(refusal.error),
            _ => Ok(()),
        }
    }
}

/// Returns the trimmed text of the child element `name`, or `None` if it is missing or empty.
fn text<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    node.children()
        .find(|child| child.has_tag_name(name))?
        .text()
        .map(str::trim)
        .filter(|text| !text.is_empty())
}

/// Returns the items of every element named `list` below `node`. EC2 encodes a list as an element, such as
/// `routeSet`, with one child for each item.
fn items<'a, 'x>(node: Node<'a, 'x>, list: &'static str) -> impl Iterator<Item = Node<'a, 'x>> {
    node.descendants()
        .filter(move |it| it.has_tag_name(list))
        .flat_map(|list| list.children())
        .filter(Node::is_element)
}

/// Finds the NIC with `address` in a `DescribeInstances` response.
fn find_nic(response: &str, address: IpAddr) -> Option<Nic> {
    let document = Document::parse(response).ok()?;
    let address = address.to_string();
    let has_address =
        |nic: &Node<'_, '_>| nic.descendants().any(|it| text(it, "privateIpAddress") == Some(&address));
    let nic = items(document.root(), "networkInterfaceSet").find(has_address)?;
    let field = |name| text(nic, name).map(|value| sanitize(value, &[]));
    Some(Nic {
        id: field("networkInterfaceId")?,
        subnet: field("subnetId")?,
        vpc: field("vpcId")?,
        source_dest_check: text(nic, "sourceDestCheck") != Some("false"),
    })
}

/// Adds the tables and routes of a `DescribeRouteTables` response to `state`. Returns the token of the next
/// page, if there is one.
fn add_tables(response: &str, own_nic: &str, view: &mut CloudState) -> Option<String> {
    let document = Document::parse(response).ok()?;
    for node in items(document.root(), "routeTableSet") {
        let Some(table) = text(node, "routeTableId").map(|id| sanitize(id, &[])) else { continue };
        for route in items(node, "routeSet") {
            // Routes to prefix lists and to IPv6 ranges lack this field.
            let Some(name) = text(route, "destinationCidrBlock") else { continue };
            // Skip routes that a virtual private gateway has propagated. They cannot be changed, and a static
            // route takes precedence over them.
            let is_propagated = text(route, "origin") == Some("EnableVgwRoutePropagation");
            let Some(to) = name.parse().ok().filter(|_| !is_propagated) else { continue };
            let other = OTHER_HOPS.into_iter().find_map(|field| text(route, field));
            let (target, hop) = match (other, text(route, "networkInterfaceId").or(text(route, "instanceId")))
            {
                (None, Some(nic)) if nic == own_nic => (nic, Hop::ThisHost),
                (None, Some(nic)) if text(route, "state") == Some("blackhole") => (nic, Hop::Dead),
                (None, Some(nic)) => (nic, Hop::Running),
                (other, _) => (other.unwrap_or("a target that is not an instance"), Hop::NoInstance),
            };
            view.routes.push(Route {
                table: table.clone(),
                name: name.to_owned(),
                to,
                target: sanitize(target, &[]),
                hop,
            });
        }
        view.tables.push(table);
    }
    text(document.root_element(), "nextToken").map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_without_a_range_are_skipped_and_only_instances_count_as_hosts() {
        let route = |fields: &str| {
            format!("<item><destinationCidrBlock>10.5.1.0/24</destinationCidrBlock>{fields}</item>")
        };
        let routes = [
            "<item><destinationPrefixListId>pl-1</destinationPrefixListId></item>".to_owned(),
            route("<gatewayId>vgw-1</gatewayId><origin>EnableVgwRoutePropagation</origin>"),
            route("<networkInterfaceId>eni-me</networkInterfaceId><instanceId>i-1</instanceId><gatewayId/>"),
            route("<networkInterfaceId>eni-2</networkInterfaceId><state>blackhole</state>"),
            route(
                "<natGatewayId>nat-1</natGatewayId><networkInterfaceId>eni-3</networkInterfaceId><state>blackhole</state>",
            ),
        ];
        let answer = format!(
            "<R xmlns='http://ec2.amazonaws.com/doc/2016-11-15/'><routeTableSet> <item><routeTableId>rtb-1</routeTableId>\
             <routeSet>{}</routeSet></item></routeTableSet><nextToken>n</nextToken></R>",
            routes.concat()
        );
        let mut view = CloudState::default();
        assert_eq!(add_tables(&answer, "eni-me", &mut view).as_deref(), Some("n"));
        let hops: Vec<_> = view.routes.iter().map(|route| (route.target.as_str(), route.hop)).collect();
        assert_eq!(hops, [("eni-me", Hop::ThisHost), ("eni-2", Hop::Dead), ("nat-1", Hop::NoInstance)]);
    }

    #[test]
    fn nic_is_found_by_any_of_its_addresses() {
        let item = |id: &str, address: &str| {
            format!(
                "<item><networkInterfaceId>{id}</networkInterfaceId><subnetId>s</subnetId><vpcId>v</vpcId>\
                 <privateIpAddressesSet><item><privateIpAddress>{address}</privateIpAddress></item></privateIpAddressesSet></item>"
            )
        };
        let answer = format!(
            "<R><networkInterfaceSet>{}{}</networkInterfaceSet></R>",
            item("a", "10.0.0.11"),
            item("b", "10.0.0.1")
        );
        let found = |last| find_nic(&answer, IpAddr::from([10, 0, 0, last])).map(|card| card.id);
        assert_eq!([found(1), found(2)], [Some("b".to_owned()), None]);
    }
}
