"""An `ssh` wrapper that kills `cli cluster` partway through.

The command acts on a host only through requests to `cli host serve`. This wrapper allows each run only STEPS new requests. When
they are answered, it kills the command. So each run gets a little further than the one before, and in the end the command has been killed after steps
of every kind, also of those that are added later. The directory CUTS records the completed steps.
"""

import fcntl, json, os, signal, subprocess, sys, threading, time

SSH = "/usr/bin/ssh"
# Requests that change nothing.
LOOKS = ["inspect", "answer", "reach", "tell", "tunnel", "read_store", "diagnose"]

if not any("host serve" in word for word in sys.argv):
    os.execv(SSH, sys.argv)
command, folder, steps = os.getppid(), os.environ["CUTS"], int(os.environ["STEPS"])
host = sys.argv[sys.argv.index("--") + 1]


def step_of(request, counts):
    """Returns the key that identifies a step across runs, or None if the request only reads."""
    kind, details = next(iter(request.items())) if isinstance(request, dict) else (request, {})
    if kind in LOOKS:
        return None
    text = " ".join([host, kind, details.get("path", ""), details.get("service", ""), *details.get("change", {})])
    counts[text] = counts.get(text, 0) + 1
    return f"{text} ({counts[text]})"


def admit(step):
    """Returns whether this run may perform the step, and whether it is its last one."""
    with open(f"{folder}/steps", "a+") as made:
        fcntl.flock(made, fcntl.LOCK_EX)
        made.seek(0)
        lines = made.read().splitlines()
        if step in lines:
            return True, False
        new = len(lines) - int(os.environ["BEFORE"])
        if new < steps:
            made.write(step + "\n")
        return new < steps, new + 1 == steps


ssh = subprocess.Popen([SSH] + sys.argv[1:], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
is_last = False


def pass_answers_on():
    for line in ssh.stdout:
        if is_last:
            os.kill(command, signal.SIGKILL)
            break
        sys.stdout.buffer.write(line)
        sys.stdout.buffer.flush()
    os._exit(ssh.wait())


threading.Thread(target=pass_answers_on, daemon=True).start()
counts = {}
for line in sys.stdin.buffer:
    try:
        request = json.loads(line)
    except ValueError:
        # The password for sudo.
        request = "tell"
    step = step_of(request, counts)
    may, is_last = admit(step) if step else (True, False)
    while not may:
        time.sleep(0.05)
        if os.getppid() != command:
            sys.exit()
    ssh.stdin.write(line)
    left = request["write"]["size"] if isinstance(request, dict) and "write" in request else 0
    while left and (part := sys.stdin.buffer.read(min(left, 1 << 20))):
        ssh.stdin.write(part)
        left -= len(part)
    ssh.stdin.flush()
ssh.stdin.close()
ssh.wait()
