"""Checks the Docker SDK for Python.   usage: sdk.py MANAGER_SOCKET WORKER_SOCKET"""

import io
import sys
import tarfile
import time

import docker
from docker import errors, types


def wait_for(description, probe):
    deadline = time.monotonic() + 60
    while not (found := probe()):
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(0.2)
    return found


def expect_error(kind, text, call):
    try:
        call()
    except kind as error:
        assert text in str(error), error
    else:
        raise AssertionError(f"expected an error with {text!r}")


def create_service(manager):
    network = manager.networks.create("sdk", driver="overlay")
    service = manager.services.create(
        "web:1",
        name="sdk",
        env=["MESSAGE=from-sdk"],
        networks=[network.id],
        constraints=["node.hostname == pi2"],
        mounts=[types.Mount("/mem", None, type="tmpfs")],
        endpoint_spec=types.EndpointSpec(ports={8080: 80}),
        restart_policy=types.RestartPolicy("any", delay=5, window=0),
        update_config=types.UpdateConfig(delay=5),
    )
    spec = service.attrs["Spec"]
    assert spec["UpdateConfig"]["Delay"] == 5, spec
    policy = spec["TaskTemplate"]["RestartPolicy"]
    assert (policy["Delay"], policy["Window"]) == (5, 0), policy
    return service


def check_container(worker, container):
    assert container.status == "running", container.attrs
    assert container.labels["com.docker.swarm.service.name"] == "sdk", container.labels
    assert container.image.tags == ["web:1"], container.image
    assert container.attrs["NetworkSettings"]["Networks"]["sdk"]["IPAddress"], container.attrs
    assert worker.containers.get(container.short_id).name == container.name
    wait_for("the log", lambda: container.logs(stderr=False) == b"serving from-sdk\n")
    assert any("httpd" in row[-1] for row in container.top()["Processes"]), container.top()
    assert container.stats(stream=False)["memory_stats"]["usage"] > 0
    samples = container.stats(decode=True)
    first, second = next(samples), next(samples)
    assert second["precpu_stats"]["cpu_usage"] == first["cpu_stats"]["cpu_usage"], (first, second)


def check_archive(container):
    upload = io.BytesIO()
    with tarfile.open(fileobj=upload, mode="w:gz") as archive:
        member = tarfile.TarInfo("dir/ünïcode")
        member.size, member.uid, member.mode = 5, 7, 0o640
        archive.addfile(member, io.BytesIO(b"hello"))
    assert container.put_archive("/mem", upload.getvalue())
    assert container.exec_run(["cat", "/mem/dir/ünïcode"]) == (0, b"hello")
    chunks, stat = container.get_archive("/mem/dir/ünïcode")
    assert (stat["name"], stat["size"], stat["mode"]) == ("ünïcode", 5, 0o640), stat
    with tarfile.open(fileobj=io.BytesIO(b"".join(chunks))) as archive:
        assert archive.getmember("ünïcode").uid == 7
        assert archive.extractfile("ünïcode").read() == b"hello"
    expect_error(errors.NotFound, "Could not find", lambda: container.get_archive("/nothing"))


def check_stop(worker, container):
    events = worker.events(decode=True, filters={"container": container.id, "event": "die"})
    log = container.logs(stream=True, follow=True, tail=0)
    container.kill("SIGUSR1")
    assert next(log) == b"received USR1\n"
    container.stop()
    assert list(log) == [], "the log ends with the container"
    assert next(events)["Actor"]["Attributes"]["exitCode"] == "0"
    events.close()
    container.reload()
    assert container.status == "exited", container.attrs


def main():
    print("Docker SDK", docker.__version__)
    manager, worker = (docker.DockerClient(base_url=url, version="auto") for url in sys.argv[1:])
    names = sorted(node.attrs["Description"]["Hostname"] for node in manager.nodes.list())
    assert names == ["pi1", "pi2", "pi3"], names
    service = create_service(manager)
    (container,) = wait_for("the container", worker.containers.list)
    check_container(worker, container)
    check_archive(container)
    check_archive(manager.containers.get(container.id))
    check_stop(worker, container)

    service.reload()
    assert service.scale(2), "the response to an update must be true in Python"
    wait_for("two containers", lambda: len(worker.containers.list()) == 2)
    usage = worker.df()
    assert [image["RepoTags"] for image in usage["Images"]] == [["web:1"]], usage
    assert "SpaceReclaimed" in worker.containers.prune()
    assert len(worker.containers.list()) == 2
    expect_error(errors.APIError, "service create", lambda: manager.containers.run("web:1"))
    expect_error(errors.NotFound, "No such container", lambda: manager.containers.get("nothing"))


main()
