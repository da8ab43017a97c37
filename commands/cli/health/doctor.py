"""`cute doctor`: a health verdict and a list of problems."""

from __future__ import annotations

import sys

import click

from cute_logger.client.transport.links.urls import base_url
from cute_logger.common.health import catch_up
from cute_logger.common.health.status import voters_of
from cute_logger.common.health.verdict import VERDICTS, Assessment

from ...health.diagnosis import assess_survey, build_report, group_gap_findings, is_locked_out
from ...health.survey import RESPONSE_S, Survey, query_nodes, survey_cluster, tls_context
from ..shared.connect import async_command, json_option, server_option, server_urls
from ..shared.output import escape_controls, print_json

__all__ = [
    "RESPONSE_S",
    "VERDICTS",
    "build_report",
    "doctor",
    "query_nodes",
    "survey_cluster",
    "survey_of",
    "tls_context",
]


@click.command(epilog="Example: cute doctor --server http://10.0.0.1:8101")
@server_option
@json_option
@async_command
async def doctor(server: str | None, as_json: bool) -> int:
    """Check the cluster's health and list any problems, most serious first.

    Exit status: 0 if healthy, 1 if something needs attention, 2 if appends are not possible or
    no node reports its status. Each finding names its runbook in docs/runbooks.
    """
    survey = await survey_of(server)
    found = assess_survey(survey)
    if survey.groups_error is not None:
        reason = escape_controls(str(survey.groups_error))
        print(f"warning: could not check the groups: {reason}", file=sys.stderr)
    if as_json:
        print_json(build_report(survey))
        return found.level
    print(_summary(survey, found))
    site = f"{base_url(min(survey.views))}/" if survey.views else ""  # nodes serve the runbooks
    # Scripts rely on piped output, which of the notes on groups has only the gaps on patterns.
    unpiped_notes = set(survey.group_notes) - set(group_gap_findings(survey.groups))
    for finding in [*found.findings, *found.notes]:
        where = f" [{finding.address}]" if finding.address is not None else ""
        text = f"- {finding.reason}{where}\n  see {site}docs/runbooks/{finding.runbook}.md"
        is_unpiped = finding.code == catch_up.CODE or finding in unpiped_notes
        print(text, file=sys.stderr if is_unpiped and not sys.stdout.isatty() else sys.stdout)
    return found.level


async def survey_of(server: str | None) -> Survey:
    """Survey the command's nodes. Raises click.UsageError for an invalid URL or CA file."""
    try:
        return await survey_cluster(server_urls(server))
    except ValueError as error:
        raise click.UsageError(str(error)) from error


def _summary(survey: Survey, found: Assessment) -> str:
    if is_locked_out(survey):
        return "unknown: the cluster's health cannot be checked"
    if not survey.views or (info := survey.best_view()).leader is None:
        return f"{found.verdict}: nothing can be appended"
    voters = voters_of(info)
    there = f"{sum(node.connected for node in voters)} of {len(voters)} voters are there"
    return f"{found.verdict}: {info.leader} leads, {there}, {found.may_fail} may fail"
