"""Uses the Docker API with docker-py. The cluster has a service "web" without replicas."""

import docker

for version in ["1.24", "auto"]:
    client = docker.from_env(version=version)
    assert [service.name for service in client.services.list()] == ["web"]
    assert client.containers.run("busybox:1", "echo hi", remove=True) == b"hi\n"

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
container.kill()
assert container.wait()["StatusCode"] == 137
container.remove()
assert client.containers.list(all=True) == []
