"""A fake cloud for clouds.rs, run in the router's namespace: metadata service, API, and a router that follows the route table.

    clouds.py aws-vpc|gce DIRECTORY ADDRESS=NAMESPACE_FILE...

EC2 is moto, which checks signatures and permissions. This file adds what moto lacks: tokens of the metadata service, expiry,
conflicts, the limit of routes, blackholes and pagination. Requests to GCE are checked against Google's discovery document.
It listens only on 127.0.0.1: with HTTP on port 8080 of the router and of each host, and with TLS on port 8443 of the router, whose
certificate is DIRECTORY/cloud.pem. POST /test/NAME calls the method NAME with a JSON list.
"""

import ctypes
import json
import logging
import os
import re
import socket
import subprocess
import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from io import BytesIO

from werkzeug.serving import make_server
from werkzeug.wrappers import Request, Response

kind, directory, *arguments = sys.argv[1:]
namespaces = dict(argument.split("=") for argument in arguments)
hosts = list(namespaces)
LOOPBACK = "127.0.0.1"
URL = f"http://{LOOPBACK}:8080"


def run(*words):
    return subprocess.run(words, check=True, capture_output=True, text=True).stdout


class Cloud:
    def __init__(self):
        self.lock = threading.RLock()
        self.settings = {"fault": None, "limit": 50, "forbidden": [], "lifetime": 3600}
        self.writes, self.secrets, self.faults, self.applied, self.dead = [], [], [], {}, set()
        # Maps the key of each credential to its expiry time.
        self.logins = {}

    def __call__(self, environ, start):
        request = Request(environ)
        with self.lock:
            if request.path.startswith("/test/"):
                result = getattr(self, request.path[6:])(*json.loads(request.get_data()))
                response = Response(json.dumps(result))
            else:
                response = self.answer(request)
            self.apply()
        return response(environ, start)

    def apply(self):
        wanted = {to: host for to, host in self.routes().items() if host in hosts and self.forwards(host)}
        for to in self.applied.keys() - wanted.keys():
            run("ip", "route", "delete", to)
        for to, host in wanted.items() - self.applied.items():
            run("ip", "route", "replace", to, "via", host)
        self.applied = wanted

    def set(self, name, value):
        self.settings[name] = value

    def state(self):
        return {"routes": self.routes(), "writes": self.writes, "secrets": self.secrets, "faults": self.faults}

    def expire_logins(self):
        self.logins = dict.fromkeys(self.logins, 0)

    def terminate(self, host):
        self.dead.add(host)

    def secret(self, text):
        self.secrets.append(text)
        return text


class Aws(Cloud):
    ACTIONS = "DescribeInstances DescribeRouteTables CreateRoute ReplaceRoute DeleteRoute ModifyNetworkInterfaceAttribute".split()

    def __init__(self):
        super().__init__()
        import boto3
        from moto import settings
        from moto.ec2.models import ec2_backends
        from moto.server import DomainDispatcherApplication, create_backend_app

        self.moto = DomainDispatcherApplication(create_backend_app)
        inner = make_server("127.0.0.1", 0, self.moto, threaded=True)
        threading.Thread(target=inner.serve_forever, daemon=True).start()
        session = boto3.Session("test", "test", region_name="eu-west-1")
        ec2, iam, self.sts = (session.client(name, endpoint_url=f"http://127.0.0.1:{inner.port}") for name in ("ec2", "iam", "sts"))
        self.iam, self.checking, self.tokens = iam, settings, set()
        self.backend = ec2_backends["123456789012"]["eu-west-1"]
        vpc = ec2.create_vpc(CidrBlock="192.168.0.0/16")["Vpc"]["VpcId"]
        self.subnet = ec2.create_subnet(VpcId=vpc, CidrBlock="192.168.31.0/24")["Subnet"]["SubnetId"]
        self.table = ec2.describe_route_tables(Filters=[{"Name": "vpc-id", "Values": [vpc]}])["RouteTables"][0]["RouteTableId"]
        self.second = ec2.create_route_table(VpcId=vpc)["RouteTable"]["RouteTableId"]
        self.gateway = ec2.create_internet_gateway()["InternetGateway"]["InternetGatewayId"]
        self.instances, self.cards = {}, {}
        for host in hosts + ["192.168.31.200", "192.168.31.201"]:
            instance = ec2.run_instances(MinCount=1, MaxCount=1, SubnetId=self.subnet, PrivateIpAddress=host)["Instances"][0]
            self.instances[host], self.cards[host] = instance["InstanceId"], instance["NetworkInterfaces"][0]["NetworkInterfaceId"]
        self.role = iam.create_role(RoleName="host", AssumeRolePolicyDocument="{}")["Role"]["Arn"]
        iam.create_user(UserName="user")
        key = iam.create_access_key(UserName="user")["AccessKey"]
        self.logins[key["AccessKeyId"]] = float("inf")
        with open(f"{directory}/key", "w") as file:
            print("[default]\naws_access_key_id =", self.secret(key["AccessKeyId"]), file=file)
            print("aws_secret_access_key =", self.secret(key["SecretAccessKey"]), file=file)
        self.set("forbidden", [])

    def set(self, name, value):
        super().set(name, value)
        allowed = [f"ec2:{action}" for action in self.ACTIONS if action not in self.settings["forbidden"]]
        policy = json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": allowed, "Resource": "*"}]})
        self.iam.put_role_policy(RoleName="host", PolicyName="routes", PolicyDocument=policy)
        self.iam.put_user_policy(UserName="user", PolicyName="routes", PolicyDocument=policy)

    def tables(self):
        return [self.table, self.second]

    def routes(self, table=None):
        by_card = {card: host for host, card in self.cards.items()}
        routes = [route for route in self.backend.get_route_table(table or self.table).routes if not route.local]
        return {route.destination_cidr_block: by_card[route.interface.id] if route.interface else "gateway" for route in routes}

    def forwards(self, host):
        return self.backend.get_network_interface(self.cards[host]).source_dest_check in (False, "false")

    def route(self, to, host):
        if to in self.routes():
            self.backend.delete_route(self.table, to)
        if host:
            hop = {"gateway_id": self.gateway} if host == "gateway" else {"interface_id": self.cards[host]}
            self.backend.create_route(self.table, to, **hop)

    def metadata(self, request):
        if request.method == "PUT" and request.path == "/latest/api/token":
            token = self.secret(uuid.uuid4().hex)
            self.tokens.add(token)
            return Response(token, 200 if "X-aws-ec2-metadata-token-ttl-seconds" in request.headers else 400)
        if request.headers.get("X-aws-ec2-metadata-token") not in self.tokens:
            return Response("", 401)
        path = request.path.removeprefix("/latest/meta-data/")
        if path == "iam/security-credentials/host":
            login = self.sts.assume_role(RoleArn=self.role, RoleSessionName=uuid.uuid4().hex)["Credentials"]
            key, secret, token = (self.secret(login[name]) for name in ("AccessKeyId", "SecretAccessKey", "SessionToken"))
            self.logins[key] = time.time() + self.settings["lifetime"]
            expires = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(self.logins[key]))
            return Response(json.dumps({"AccessKeyId": key, "SecretAccessKey": secret, "Token": token, "Expiration": expires}))
        known = {"instance-id": self.instances[request.remote_addr], "placement/region": "eu-west-1", "iam/security-credentials/": "host"}
        return Response(known.get(path, ""), 200 if path in known else 404)

    def answer(self, request):
        if request.path.startswith("/latest/"):
            return self.metadata(request)
        body = request.get_data()
        form, action = request.form, request.form["Action"]

        def refuse(code, status=400):
            # The error echoes the request, as real AWS errors may.
            text = f"{request.headers['Authorization']} {request.headers.get('X-Amz-Security-Token')}"
            return Response(f"<Response><Errors><Error><Code>{code}</Code><Message>{text}</Message></Error></Errors></Response>", status)

        if self.settings["fault"]:
            return {"throttle": refuse("RequestLimitExceeded", 503), "away": Response("<html>", 502), "odd": refuse("Odd")}[self.settings["fault"]]
        if self.logins.get(re.search("Credential=([^/]*)", request.headers["Authorization"])[1], 0) < time.time():
            return refuse("RequestExpired")
        if action == "CreateRoute":
            routes = self.routes(form["RouteTableId"])
            if form["DestinationCidrBlock"] in routes:
                return refuse("RouteAlreadyExists")
            if len(routes) >= self.settings["limit"]:
                return refuse("RouteLimitExceeded")
        self.checking.INITIAL_NO_AUTH_ACTION_COUNT = 0
        try:
            response = Response.from_app(self.moto, {**request.environ, "wsgi.input": BytesIO(body)}, buffered=True)
        finally:
            self.checking.INITIAL_NO_AUTH_ACTION_COUNT = float("inf")
        if response.status_code != 200 and action not in self.settings["forbidden"] and "InvalidRoute.NotFound" not in response.get_data(True):
            self.faults.append(f"{action}: {response.get_data(True)}")
        if response.status_code == 200 and action.endswith("Route"):
            self.writes.append(f"{action} {form['DestinationCidrBlock']}")
        return self.page(response, int(form.get("NextToken", "0=").rstrip("="))) if action == "DescribeRouteTables" else response

    def page(self, response, number):
        """Returns one table per page, with blackholes for dead hosts."""
        from xml.etree import ElementTree

        if response.status_code != 200:
            return response
        root = ElementTree.fromstring(response.get_data())
        for route in root.iterfind(".//{*}routeSet/*"):
            if route.findtext("{*}networkInterfaceId") in [self.cards[host] for host in self.dead]:
                route.find("{*}state").text = "blackhole"
        tables = root.find("{*}routeTableSet")
        if len(tables) > number + 1:
            ElementTree.SubElement(root, "nextToken").text = f"{number + 1}="
        tables[:] = tables[number : number + 1]
        return Response(ElementTree.tostring(root))


class Gce(Cloud):
    API = "https://www.googleapis.com/compute/v1/"
    # Shared VPC: the network is in another project than the instances.
    NETWORK = "projects/shared/global/networks/main"

    def __init__(self):
        super().__init__()
        import googleapiclient

        with open(os.path.dirname(googleapiclient.__file__) + "/discovery_cache/documents/compute.v1.json") as file:
            self.document = json.load(file)
        self.items, self.operations = {}, {}
        key = run("openssl", "genpkey", "-algorithm", "RSA")
        self.public_key = subprocess.run(["openssl", "pkey", "-pubout"], input=key, capture_output=True, text=True).stdout
        self.secret(key.splitlines()[1])
        with open(f"{directory}/key", "w") as file:
            json.dump({"type": "service_account", "client_email": "user@example.com", "private_key": key, "token_uri": f"{URL}/token"}, file)

    def instance(self, host):
        return f"projects/own/zones/zone-a/instances/host-{host.split('.')[3]}"

    def names(self):
        return list(self.items)

    def routes(self):
        host = lambda route: "192.168.31." + route["nextHopInstance"].split("-")[-1] if "nextHopInstance" in route else "gateway"
        return {route["destRange"]: host(route) for route in self.items.values() if route["network"].endswith(self.NETWORK)}

    def forwards(self, _):
        return "canIpForward" not in self.settings["forbidden"]

    def route(self, to, host, network=NETWORK):
        name = "flannel-" + re.sub("[./]", "-", to)
        self.items.pop(name, None)
        if host:
            hop = {"nextHopGateway": self.API + "default"} if host == "gateway" else {"nextHopInstance": self.API + self.instance(host)}
            self.items[name] = {"name": name, "destRange": to, "network": self.API + network, **hop}

    def new_token(self):
        token = self.secret("ya29." + uuid.uuid4().hex)
        self.logins[token] = time.time() + self.settings["lifetime"]
        return Response(json.dumps({"access_token": token, "expires_in": self.settings["lifetime"]}))

    def check(self, value, schema):
        schema = self.document["schemas"].get(schema.get("$ref"), schema)
        assert isinstance(value, {"object": dict, "array": list, "string": str, "integer": int, "boolean": bool}[schema["type"]]), value
        assert re.fullmatch(schema.get("pattern", ".*"), str(value)) and value in schema.get("enum", [value]), value
        for name, field in value.items() if isinstance(value, dict) else []:
            self.check(field, schema["properties"][name])
        for item in value if isinstance(value, list) else []:
            self.check(item, schema["items"])

    def method(self, request):
        """Returns the method that the request calls, and its parameters."""
        for resource in ("routes", "instances", "globalOperations"):
            for method in self.document["resources"][resource]["methods"].values():
                found = re.fullmatch("/" + self.document["servicePath"] + re.sub(r"{\+?(\w+)}", r"(?P<\1>[^/]+)", method["path"]), request.path)
                if found and method["httpMethod"] == request.method:
                    parameters = {**found.groupdict(), **request.args}
                    for name, value in parameters.items():
                        self.check(value, method["parameters"][name])
                    return method, parameters
        raise KeyError("no such method")

    def answer(self, request):
        if request.path == "/token":
            from google.auth import jwt

            claims = jwt.decode(request.form["assertion"], self.public_key, audience=f"{URL}/token")
            assert claims["scope"] in self.document["auth"]["oauth2"]["scopes"] and request.form["grant_type"].endswith(":jwt-bearer")
            return self.new_token()
        if request.path.startswith("/computeMetadata/v1/"):
            if request.headers.get("Metadata-Flavor") != "Google":
                return Response("", 403)
            path = request.path.removeprefix("/computeMetadata/v1/")
            name = self.instance(request.remote_addr).split("/")[-1]
            known = {"project/project-id": "own", "instance/zone": "projects/123/zones/zone-a", "instance/name": name}
            return self.new_token() if path == "instance/service-accounts/default/token" else Response(known[path])
        try:
            method, parameters = self.method(request)
            if "request" in method:
                self.check(request.json, method["request"])
            result = self.call(method["id"], request, **parameters)
            if isinstance(result, Response):
                return result
            self.check(result, method["response"])
            return Response(json.dumps(result))
        except Exception as error:
            self.faults.append(f"{request.method} {request.full_path}: {error!r}")
            raise

    def call(self, name, request, project, instance=None, route=None, operation=None, pageToken="0=", filter="name eq .*", **_):
        def refuse(status, reason):
            error = {"reason": reason, "message": request.headers["Authorization"]}
            return Response(json.dumps({"error": {"code": status, "errors": [error]}}), status)

        if self.settings["fault"]:
            return {"throttle": refuse(403, "rateLimitExceeded"), "away": Response("<html>", 502), "odd": refuse(400, "odd")}[self.settings["fault"]]
        if self.logins.get(request.headers["Authorization"].removeprefix("Bearer "), 0) < time.time():
            return refuse(401, "authError")
        if name in self.settings["forbidden"]:
            return refuse(403, "forbidden")
        assert project == ("own" if instance else "shared")
        if instance:
            host = "192.168.31." + instance.split("-")[1]
            cards = [("10.0.0.2", "projects/own/global/networks/default"), (host, self.NETWORK)]
            return {"canIpForward": self.forwards(host), "networkInterfaces": [{"networkIP": ip, "network": self.API + net} for ip, net in cards]}
        if operation:
            return {"name": operation, "status": "DONE", **self.operations.pop(operation)()}
        if name == "compute.routes.list":
            dead = [self.API + self.instance(host) for host in self.dead]
            warnings = lambda item: {"warnings": [{"code": "NEXT_HOP_INSTANCE_NOT_FOUND"}]} if item.get("nextHopInstance") in dead else {}
            items = [{**item, **warnings(item)} for key, item in sorted(self.items.items()) if re.fullmatch(filter.removeprefix("name eq "), key)]
            start = int(pageToken.rstrip("="))
            return {"items": items[start : start + 2], **({"nextPageToken": f"{start + 2}="} if len(items) > start + 2 else {})}
        if route and route not in self.items:
            return refuse(404, "notFound")
        new = None if route else request.json
        if new and new["name"] in self.items:
            return refuse(409, "alreadyExists")

        def finish():
            if new and len(self.items) >= self.settings["limit"]:
                return {"error": {"errors": [{"code": "QUOTA_EXCEEDED", "message": "Quota 'ROUTES' exceeded."}]}}
            if new:
                self.items[new["name"]] = {**new, **{field: self.API + new[field] for field in ("network", "nextHopInstance")}}
            changed = new or self.items.pop(route, None)
            self.writes += [f"{name} {changed['destRange']}"] if changed else []
            return {}

        operation = "operation-" + uuid.uuid4().hex
        self.operations[operation] = finish
        return {"name": operation, "status": "PENDING"}


def serve_host(host):
    """Serves the cloud on a host's loopback interface. The listener tells which instance is asking."""

    def listen():
        with open(namespaces[host]) as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
        return socket.create_server((LOOPBACK, 8080))

    # Only this short-lived thread enters the host's namespace.
    with ThreadPoolExecutor(1) as thread:
        listener = thread.submit(listen).result()
    app = lambda environ, start: cloud({**environ, "REMOTE_ADDR": host}, start)
    threading.Thread(target=make_server(LOOPBACK, 8080, app, threaded=True, fd=listener.detach()).serve_forever, daemon=True).start()


logging.getLogger("werkzeug").setLevel(logging.ERROR)
os.environ.update(AWS_EC2_METADATA_DISABLED="true", MOTO_EC2_LOAD_DEFAULT_AMIS="false", NO_PROXY="*", no_proxy="*")
cloud = {"aws-vpc": Aws, "gce": Gce}[kind]()
files = (f"{directory}/cloud.pem", f"{directory}/cloud-key.pem")
run("openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=cloud", "-out", files[0], "-keyout", files[1],
    "-addext", "subjectAltName=IP:0.0.0.0", "-addext", "basicConstraints=CA:FALSE")
threading.Thread(target=make_server(LOOPBACK, 8443, cloud, threaded=True, ssl_context=files).serve_forever, daemon=True).start()
for address in hosts:
    serve_host(address)
server = make_server(LOOPBACK, 8080, cloud, threaded=True)
print("the cloud is ready", flush=True)
server.serve_forever()
