"""Uses the Docker API with docker-py. The cluster has a service "web" without replicas."""

from concurrent.futures import ThreadPoolExecutor

import docker

for version in ["1.24", "auto"]:
    client = docker.from_env(version=version)
    assert [service.name for service in client.services.list()] == ["web"]
    assert client.containers.run("busybox:1", "echo hi", remove=True) == b"hi\n"

# A removal must not overtake the logs, wherever the exit falls between two polls of the node.
for delay in range(10, 20, 2):
    assert client.containers.run("busybox:1", f"sh -c 'sleep 0.{delay}; echo hi'", remove=True) == b"hi\n"

client.services.get("web").update(labels={})
assert client.nodes.list()[0].attrs["ManagerStatus"]["Leader"]
assert client.images.get("busybox:1").tags == ["busybox:1"]

mode = docker.types.ServiceMode("replicated", replicas=0)
service = client.services.create("busybox:1", name="other", mode=mode)
assert service.attrs["Spec"]["Mode"] == {"Replicated": {"Replicas": 0}}
service.remove()

container = client.containers.run("busybox:1", detach=True)
assert container.exec_run("sh -c 'exit 3'").exit_code == 3
assert container.stats(stream=False)["memory_stats"]["usage"] > 0
assert container.get_archive("/etc/group")[1]["name"] == "group"
container.reload()
settings = container.attrs["NetworkSettings"]
assert settings["IPAddress"] == settings["Networks"]["bridge"]["IPAddress"] != ""
container.kill()
assert container.wait()["StatusCode"] == 137
container.remove()
assert client.containers.list(all=True) == []

# Automatic removal must not overtake the exit code. A wait request is open before each container exits.
api = docker.from_env(max_pool_size=20).api
waiting = []
for _ in range(10):
    options = api.create_host_config(auto_remove=True)
    name = api.create_container("busybox:1", "sh -c 'sleep 1; exit 5'", host_config=options)["Id"]
    url = f"{api.base_url}/containers/{name}/wait?condition=removed"
    waiting.append((name, api.post(url, stream=True)))
with ThreadPoolExecutor(10) as pool:
    list(pool.map(api.start, [name for name, _ in waiting]))
assert [response.json()["StatusCode"] for _, response in waiting] == [5] * 10
