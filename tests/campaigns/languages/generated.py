"""Generate clients with the manual's commands, and do the guide's jobs with each.

    python -m campaigns.languages.generated [--only go]

Each program in `programs/` checks its responses; this module then checks what the node has stored.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import tempfile
from pathlib import Path
from typing import Final

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster

GUIDE: Final = Path(__file__).parents[3] / "docs/http.md"
PROGRAMS: Final = Path(__file__).with_name("programs")
_MAVEN_PLUGIN: Final = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1"
_GENERATOR: Final = f"""
mvn -q -B {_MAVEN_PLUGIN}:copy -DoutputDirectory=. -Dmdep.stripVersion \
    -Dartifact=org.openapitools:openapi-generator-cli:7.27.0
openapi-generator-cli() {{ java -Dlog.level=error -jar openapi-generator-cli.jar "$@"; }}
"""
INSTALL: Final = {
    "java": _GENERATOR,
    "go": _GENERATOR,
    "typescript": "npm install --silent --prefix . openapi-typescript@7.13 openapi-fetch@0.15"
    " typescript@5 @types/node@20",
}
RUN: Final = {
    "java": f"""
        (cd java && mvn -q -B compile {_MAVEN_PLUGIN}:copy-dependencies)
        java -cp 'java/target/classes:java/target/dependency/*' Guide.java""",
    "go": "cd go && go run -mod=mod ../guide.go",
    "typescript": "npx tsc --strict --module nodenext --skipLibCheck guide.mts; node guide.mjs",
}
_SHORT_LIVED_JVM: Final = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"


def commands_of_manual(language: str, url: str) -> list[str]:
    section = GUIDE.read_text().split("## Generate a client")[1]
    download, *generators = section.split("```sh\n")[1].split("```")[0].splitlines()
    (generate,) = [line for line in generators if f" -o {language}" in line]
    return [download.replace("localhost:8101", url), generate]


async def campaign(language: str, folder: Path) -> None:
    async with (
        ProcessCluster.running(folder / "data", count=1, root_token="root-token") as nodes,
        AsyncClient(nodes.urls, token="root-token") as log,
    ):
        await log.create_stream("prices", {"cleanup.policy": "compact", "segment.ms": 3_600_000})
        before = (await log.stream("prices")).config
        (url,) = nodes.urls
        script = "\n".join([INSTALL[language], *commands_of_manual(language, url), RUN[language]])
        java_options = f"{os.environ.get('JAVA_TOOL_OPTIONS', '')} {_SHORT_LIVED_JVM}"
        variables = nodes.variables | {"CUTE_SERVER": url, "JAVA_TOOL_OPTIONS": java_options}
        process = await asyncio.create_subprocess_exec(
            "bash", "-e", "-c", script, cwd=folder, env=os.environ | variables
        )
        assert await process.wait() == 0, f"the {language} program failed"
        assert (await log.stream("prices")).config == {**before, "retention.bytes": 2**33}
        await check_results(log)
    print(f"{language}: all jobs are done, and one setting has changed", flush=True)


async def check_results(log: AsyncClient) -> None:
    orders = [(record.key, record.value, record.headers) for record in await log.read("orders")]
    assert orders == [(b"c7", "pêche".encode(), {"a": "b"}), (None, b"\xff", {}), (b"c7", None, {})]
    assert [record.value for record in await log.read("invoices")] == [b"invoice"]
    for group, offset in ("billing", 3), ("audit", 1), ("packers", 1):
        assert await log.committed_offset(group, "orders") == offset, group
    (token,) = await log.tokens()
    assert (list(token.streams), list(token.groups)) == (["orders"], ["*"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=RUN, default=RUN)
    for language in parser.parse_args().only:
        with tempfile.TemporaryDirectory() as folder:
            shutil.copytree(PROGRAMS, folder, dirs_exist_ok=True)
            asyncio.run(campaign(language, Path(folder)))


if __name__ == "__main__":
    main()
