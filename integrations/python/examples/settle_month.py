#!/usr/bin/env python3
"""Fetches new usage records and prints each domain's bill for one month as CSV.

Run it daily. Records and the cursor are stored in one transaction, so an interrupted run neither loses nor duplicates
usage. Prices come from plan metadata: `hour` for each hour in which a domain ran, or existed and was not terminated;
otherwise `month`, prorated by those hours; and `extra_gib` per GiB of traffic above its last plan's allowance. If a
plan has no usable price, or was deleted before it was fetched, the script names the plan, leaves the affected amounts
empty and exits with status 1.
"""

import argparse
import calendar
import csv
import functools
import itertools
import re
import sqlite3
import sys
from collections import Counter
from datetime import datetime
from decimal import ROUND_HALF_UP, Decimal

from drover import Client, Error
from drover.v1.plan_pb2 import Plan
from drover.v1.usage_pb2 import UsageRecord

SCHEMA = """
    CREATE TABLE IF NOT EXISTS usage (month, tenant, domain_uid, hour, is_open, record);
    CREATE INDEX IF NOT EXISTS usage_order ON usage (month, tenant, domain_uid, hour);
    CREATE TABLE IF NOT EXISTS plans (name, version, plan, PRIMARY KEY (name, version));
    CREATE TABLE IF NOT EXISTS export AS SELECT '' AS cursor;
"""


def fetch(drover, books, include_open):
    @functools.cache
    def keep_plan(name, version):
        """A plan may be deleted before its month is settled."""
        try:
            plan = drover.GetPlan(name=name, version=version).SerializeToString()
            books.execute("INSERT OR IGNORE INTO plans VALUES (?, ?, ?)", (name, version, plan))
        except Error as error:
            if error.reason != "NOT_FOUND":
                raise

    with books:
        # The first write takes the file's lock, so that two runs cannot read the same cursor.
        books.execute("DELETE FROM usage WHERE is_open")
        (cursor,) = books.execute("SELECT cursor FROM export").fetchone()
        for page in drover.Export(cursor=cursor, include_open=include_open):
            for record in page.records:
                month = record.hour.ToDatetime().strftime("%Y-%m")
                row = (month, record.tenant, record.domain_uid, record.hour.seconds, page.open)
                books.execute("INSERT INTO usage VALUES (?, ?, ?, ?, ?, ?)", (*row, record.SerializeToString()))
                if record.provisioned.plan:
                    keep_plan(record.provisioned.plan, record.provisioned.plan_version)
            books.execute("UPDATE export SET cursor = ?", (page.cursor,))


class NoPrice(Exception):
    """A plan's price is missing or unreadable."""


def price(plan, key):
    """A price from a plan's metadata, with a decimal point or comma; None if there is none."""
    text = plan.metadata.get(key, "").strip()
    if not text:
        return None
    where = f"{plan.name} version {plan.version}: {key}={text!r}"
    if re.fullmatch(r"[-+]?[1-9]\d{0,2},\d{3}", text):
        raise NoPrice(f"{where} is ambiguous: write {text.replace(',', '')} or {text.replace(',', '.')}")
    if not re.fullmatch(r"[-+]?(\d{1,12}([.,]\d*)?|[.,]\d+)([eE][-+]?0?\d)?", text):
        raise NoPrice(f"{where} is not a price: write a number such as 0.006, without a currency")
    return Decimal(text.replace(",", "."))


def charge(plan, hours, hours_in_month):
    if (hourly := price(plan, "hour")) is not None:
        return hourly * hours
    if (monthly := price(plan, "month")) is not None:
        return monthly * hours / hours_in_month
    raise NoPrice(f"{plan.name} version {plan.version} has no price: set the metadata hour or month (0 if it is free)")


def bill(records, plans):
    """One domain's line, of its records in the order of their hours; and the reasons why it has no amount."""
    hours, last = Counter(), None
    ran = {record.hour.seconds for record in records if record.consumed.running_ms}
    for hour, had in ((record.hour.seconds, record.provisioned) for record in records if record.provisioned.plan):
        last = (had.plan, had.plan_version)
        hours[last] += hour in ran or not had.terminated
    received = sum(record.consumed.net_in_bytes for record in records)
    sent = sum(record.consumed.net_out_bytes for record in records)
    day = records[0].hour.ToDatetime()
    amount, problems = Decimal(), set()
    for key, count in hours.items():
        try:
            if (plan := plans.get(key)) is None:
                raise NoPrice(f"{key[0]}: deleted before the prices were fetched")
            amount += charge(plan, count, 24 * calendar.monthrange(day.year, day.month)[1])
            if key == last and plan.traffic_bytes:
                extra = max(0, sent + (0 if plan.incoming_is_free else received) - plan.traffic_bytes)
                amount += extra * (price(plan, "extra_gib") or Decimal()) / 2**30
        except NoPrice as problem:
            problems.add(str(problem))
    names = (records[-1].tenant, records[-1].domain, records[-1].external_id)
    amount = "" if problems else amount.quantize(Decimal("0.01"), ROUND_HALF_UP)
    return [*map(as_text, names), hours.total(), received, sent, amount], problems


def as_text(cell):
    """Keeps a spreadsheet from taking it for a formula."""
    return "'" + cell if cell.lstrip().startswith(("=", "+", "-", "@")) else cell


def month(text):
    return datetime.strptime(text, "%Y-%m").strftime("%Y-%m")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("month", type=month, help="the month to bill (UTC), such as 2026-12")
    parser.add_argument("--books", default="usage.sqlite", help="SQLite database for the records and the cursor")
    parser.add_argument("--preview", action="store_true", help="include hours that are not yet closed")
    arguments = parser.parse_args()
    books = sqlite3.connect(arguments.books)
    books.executescript(SCHEMA)
    fetch(Client.from_environment(), books, arguments.preview)

    plans = {(name, version): Plan.FromString(plan) for name, version, plan in books.execute("SELECT * FROM plans")}
    query = "SELECT tenant, domain_uid, record FROM usage WHERE month = ? AND tenant != '' ORDER BY 1, 2, hour"
    out = csv.writer(sys.stdout)
    out.writerow(["tenant", "domain", "external_id", "hours", "bytes_in", "bytes_out", "amount"])
    problems = set()
    for _, rows in itertools.groupby(books.execute(query, (arguments.month,)), lambda row: row[:2]):
        line, unknown = bill([UsageRecord.FromString(row[2]) for row in rows], plans)
        out.writerow(line)
        problems |= unknown
    if problems:
        raise NoPrice("\n".join(["fill in the empty amounts by hand:", *sorted(problems)]))


if __name__ == "__main__":
    try:
        main()
    except (Error, NoPrice, OSError, sqlite3.Error) as error:
        sys.exit(f"settle_month: {error}")
