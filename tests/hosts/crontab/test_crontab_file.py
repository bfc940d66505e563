"""A crontab is rewritten so that each line runs once across all hosts."""

import subprocess

import pytest

from jobguard.hosts.crontab.convert import COMMAND_MAX, Daemon, converted
from jobguard.hosts.crontab.users import names_users


@pytest.mark.parametrize(
    ("line", "wanted"),
    [
        (
            "0 2 * * *  /usr/local/bin/backup --all",
            '0 2 * * *  jobguard run --once backup --cron "0 2 * * *" -- /usr/local/bin/backup --all',
        ),
        ("@hourly ./rollup.sh", '@hourly jobguard run --once rollup --cron "@hourly" -- ./rollup.sh'),
        (
            "*/5\t* * * * cd /srv/app && ./poll > /dev/null",
            '*/5\t* * * * jobguard run --once poll --cron "*/5 * * * *" -- '
            "sh -c 'cd /srv/app && ./poll > /dev/null'",
        ),
        (
            "0 3 * * * mail -s report ops%Good morning",
            '0 3 * * * jobguard run --once mail --cron "0 3 * * *" -- mail -s report ops%Good morning',
        ),
        ("# 0 2 * * * old", "# 0 2 * * * old"),
        ("MAILTO=ops@example.org", "MAILTO=ops@example.org"),
        ("", ""),
    ],
)
def test_a_line(line: str, wanted: str) -> None:
    assert converted(line) == (f"{wanted}\n" if line else "")
    assert converted(wanted) == converted(line), "what is converted stays"
    users = ("backup", "mail", "www-data")  # Debian has these, and there are programs of the same names
    assert not names_users(line, "", users, ().__contains__)


def test_lines_that_only_cron_can_start_stay_and_say_why() -> None:
    reboot = converted("@reboot ./warm-up")
    assert reboot.startswith("# Not converted: @reboot names no time")
    assert reboot.endswith("\n@reboot ./warm-up\n")


def test_a_new_line_gives_no_name_to_another_command() -> None:
    lines, commands = [f"0 2 * * * backup --{each}\n" for each in ("all", "logs", "mail")], {}
    for first in (2, 1, 0):
        for line in converted("".join(lines[first:])).splitlines():
            assert commands.setdefault(line.split()[8], line) == line


@pytest.mark.parametrize(
    "test", ["if [ -x /usr/sbin/poll ]; then", "test -x /usr/sbin/poll &&", "/usr/bin/python3 -u"]
)
def test_a_job_has_the_name_of_the_program_that_matters(test: str) -> None:
    assert "--once poll " in converted(f"0 2 * * * {test} nice /usr/sbin/poll -q; fi\n")


def test_names_that_the_crontab_has_already_are_taken() -> None:
    old = '0 5 * * * jobguard run --once backup --cron "0 5 * * *" -- ./old'
    assert "--once backup-a19272bf " in converted(f"0 2 * * * ./backup\n{old}\n")


def test_the_lines_below_a_time_zone_name_it() -> None:
    lines = converted(
        "0 1 * * * ./a\nCRON_TZ=Europe/Berlin\n0 2 * * * ./b\nCRON_TZ=\n0 3 * * * ./c\n"
    ).splitlines()
    assert ["--zone Europe/Berlin -- ./b" in line for line in lines] == [False, False, True, False, False]
    assert sum("--zone" in line for line in lines) == 1


def test_the_crontabs_own_shell_runs_its_lines() -> None:
    lines = converted("0 1 * * * a; b\nSHELL=/bin/bash\n0 2 * * * [[ -e c ]] && d\n").splitlines()
    assert lines[0].endswith(" -- sh -c 'a; b'")
    assert lines[-1].endswith(" -- /bin/bash -c '[[ -e c ]] && d'")


def test_a_converted_crontab_stays_as_it_is() -> None:
    once = converted("@reboot ./start\n61 * * * * ./bad\n0 2 * * * ./good\n")
    assert converted(once) == once


@pytest.mark.parametrize(
    ("command", "wanted"),
    [
        ("root cd / && run-parts /etc/cron.hourly", True),
        ("www-data /srv/app/poll", True),
        ("mysql mysqldump shop", True),  # a user and a program are called mysql
        ("mysql shop", False),
        ("python3 poll.py", False),
        ("munin if [ -x /usr/bin/munin-cron ]; then /usr/bin/munin-cron; fi", None),  # another host's user
        ("munin", False),
        ("munin >/dev/null", False),
    ],
)
def test_a_line_begins_with_a_user_or_a_command(command: str, wanted: bool | None) -> None:
    users, programs = ("root", "www-data", "mysql"), ("python3", "mysql", "mysqldump")
    line = f"*/5 * * * * {command}\n"
    assert names_users(line, "/home/me/cron.txt", users, programs.__contains__) is wanted
    if wanted is None:
        assert names_users(line, "/srv/image/etc/cron.d/munin", users, programs.__contains__)
        assert names_users(f"{line}2 * * * * root ./other\n", "", users, programs.__contains__)
        assert not names_users(f"{line}2 * * * * ./other\n", "", users, programs.__contains__)


def test_the_user_of_a_line_stays_before_the_command() -> None:
    lines = "MAILTO=root\n@daily\twww-data  ./poll --all\n5 * * * * nobody\n"
    wanted = '@daily\twww-data  jobguard run --once poll --cron "@daily" -- ./poll --all\n'
    once = converted(lines, users=True)
    assert (
        once == f"MAILTO=root\n{wanted}# Not converted: it names no user, or no command\n5 * * * * nobody\n"
    )
    assert converted(once, users=True) == once


@pytest.mark.parametrize(
    ("command", "wanted"),
    [
        ("exec /bin/echo hi", "sh -c 'exec /bin/echo hi'"),
        ("command ls", "sh -c 'command ls'"),
        (". ./rc", "sh -c '. ./rc'"),
        ("source ./rc", "sh -c 'source ./rc'"),
        ("ls {a,b}", "sh -c 'ls {a,b}'"),
        (r"date +\%F", r"sh -c 'date +\%F'"),
        (r"echo a\\%b", r"sh -c 'echo a\\'%b"),
        ("a >log # it's 100% done", "sh -c 'a >log' # it's 100% done"),
        ("echo 'a # b'", """sh -c 'echo '"'"'a # b'"'"''"""),
        ("./poll &", "./poll"),
        ("(sleep 4; ./poll) >/dev/null 2>&1 &", "sh -c '(sleep 4; ./poll) >/dev/null 2>&1'"),
        ("a & b & wait", "sh -c 'a & b & wait'"),
        ('curl "localhost/?a&b" && c >&2', """sh -c 'curl "localhost/?a&b" && c >&2'"""),
    ],
)
def test_a_command_keeps_its_meaning(command: str, wanted: str) -> None:
    assert converted(f"0 2 * * * {command}\n").endswith(f'"0 2 * * *" -- {wanted}\n')


@pytest.mark.parametrize(
    ("command", "why"),
    [
        ("a & b", "leaves work in the background"),
        ("a & b &", "leaves work in the background"),
        ("(a &)", "leaves work in the background"),
        ("a &>/dev/null", "write >FILE 2>&1"),
        ("echo backup-$(date +%F).tgz", "not in busybox"),
        ("date +%F", "not in busybox"),
        ("printf %s a >log", "not in busybox"),
        ("echo " + "x" * 965, "move it into a script"),
        ("echo " + "x" * 100 * COMMAND_MAX, "move it into a script"),
        ("cd / && run-parts --report /etc/cron.hourly", "each host needs"),
        ("&", "no command"),
        ("%input", "no command"),
    ],
    ids=lambda text: text[:30],
)
def test_a_line_that_would_not_work_stays_and_says_why(command: str, why: str) -> None:
    comment, line = converted(f"0 2 * * * {command}\n").splitlines()
    assert comment.startswith("# Not converted: ")
    assert why in comment
    assert line == f"0 2 * * * {command}"


def test_the_options_of_cronie_stay_with_cron() -> None:
    wanted = '-0 2 * * sat-sun root -n jobguard run --once true --cron "0 2 * * sat-sun" -- /usr/bin/true\n'
    assert converted("-0 2 * * sat-sun root -n /usr/bin/true\n", users=True) == wanted


@pytest.mark.parametrize("line_end", ["\r\n", "\r"])
def test_other_line_ends_lose_no_job(line_end: str) -> None:
    crontab = "# nightly\n0 2 * * * ./purge\n0 3 * * * ./backup\n"
    assert converted(crontab.replace("\n", line_end)) == converted(crontab)


@pytest.mark.parametrize("gap", ["\f", "\u2028", "\x85", "\r"])
def test_only_a_newline_ends_a_comment(gap: str) -> None:
    comment = f"# old:{gap}0 2 * * * ./purge\n"
    assert converted(comment) == comment


@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("cd /srv/a && ./manage.py clearsessions", "manage-clearsessions"),
        ("cd /srv/a && python3 manage.py send_invoices --all", "manage-send_invoices"),
        ("source ~/env/bin/activate; php artisan schedule:run", "artisan-schedule-run"),
        ("(cd /srv/a && ./manage.py clearsessions)", "manage-clearsessions"),
        ("/bin/bash -l -c 'cd /srv/a && bundle exec rake db:trim'", "rake-db-trim"),
        ("""bash -lc 'export PATH="$HOME/bin:$PATH" && eval "$(rbenv init -)" && ./sync all'""", "sync-all"),
        ("/usr/bin/flock -w 10 /tmp/a.lock ./sync all", "sync-all"),
        ("nice -n 10 timeout 30m node sync.js all", "sync-all"),
        ("sudo -u www-data php occ preview:generate", "occ-preview-generate"),
        ("$PY manage.py clearsessions", "manage-clearsessions"),
        ("sleep 30; chronic poetry run python3.12 sync.py all", "sync-all"),
        (r'[ "$(date -d tomorrow +\%d)" = 01 ] && ./close month', "close-month"),
        ("./manage.py export all; ./upload", "manage-export"),
    ],
)
def test_a_subcommand_is_part_of_the_name(command: str, name: str) -> None:
    assert f"--once {name} " in converted(f"0 * * * * {command}\n")


def test_the_zone_is_the_one_that_cron_uses() -> None:
    def zones(daemon: Daemon) -> list[str]:
        crontab = "0 1 * * * ./a\nTZ=America/New_York\n0 2 * * * ./b\nCRON_TZ=Asia/Tokyo\n0 3 * * * ./c\n"
        lines = converted(crontab, daemon=daemon).splitlines()[::2]
        return [line.partition("--zone ")[2].partition(" ")[0] for line in lines]

    assert zones(Daemon("Europe/Berlin", knows_cron_tz=True)) == ["", "Europe/Berlin", "Asia/Tokyo"]
    assert zones(Daemon("Europe/Berlin", knows_cron_tz=False)) == ["", "Europe/Berlin", "Europe/Berlin"]
    assert "has no name" in converted("TZ=UTC\n0 2 * * * ./b\n", daemon=Daemon(""))


@pytest.mark.slow
def test_many_equal_lines_get_their_names_without_a_search() -> None:
    """Trying each number from 2 for each line would take minutes."""
    lines = converted("* * * * * a\n" * 20_000).splitlines()
    assert "-20000 --cron" in lines[-1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "code", "output"),
    [
        ('[ "$(date +02)" = 01 ] && echo ran', 0, ""),
        ("test `date +1` = 1 && [ $(/bin/date +2) = 1 ] && echo ran", 0, ""),
        ("[ $(date +2) = 1 ] && { echo ran; false; }", 0, ""),
        ("[ $(date +1) = 1 ] && echo ran && exit 3", 3, "ran\n"),
        ("[ $(date +2) = 1 ] && echo ran || echo other", 0, "other\n"),
        ("test $(date +2) = 1 && echo ran; echo always", 0, "always\n"),
        ("[ $(uname -n) = another-host ] && echo ran", 1, ""),
        ("[ $(date +1) = 1 ] && test -f / && echo ran", 1, ""),
        ("[ -f /dump-$(date +1) ] && echo ran", 1, ""),
        ("[ -f / ] || echo ran", 0, "ran\n"),
    ],
)
def test_only_a_false_test_of_the_date_is_no_failure(command: str, code: int, output: str) -> None:
    line = converted(f"0 2 28-31 * * {command}\n").partition(" -- ")[2]
    done = subprocess.run(["sh", "-c", line], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (code, output)


@pytest.mark.parametrize(
    ("command", "has_comment"),
    [
        (r"test $((10#$(date +\%W)\%2)) -eq 1 && ./report", True),
        (r"[ $(($(date +\%s) / 604800 \% 2)) -eq 0 ] && ./report", True),
        (r"expr `date +\%W` \% 2 > /dev/null && ./report", False),
        (r"expr \( $(date +\%s) / 604800 \) \% 2 > /dev/null 2>&1 && ./report", False),
        (r"expr 1 - $(( $(cat week) )) > /dev/null && ./report", True),
        ("[ -f /srv/ready ] && ./report", True),
        (r"[ $(date +\%d) = 01 ] && ./report", False),
        ("[ -f /srv/done ] || ./report", False),
    ],
)
def test_a_test_that_would_fail_its_run_is_rewritten_or_gets_a_comment(
    command: str, has_comment: bool
) -> None:
    once = converted(f"0 2 * * 1 {command}\n")
    assert once.startswith("# Whenever the next line's test is false") == has_comment
    assert has_comment or "||" in once or "; then ./report; fi" in once
    assert converted(once) == once


def test_log_rotation_stays_on_each_host() -> None:
    line = "0 2 * * * /usr/sbin/logrotate shop.conf\n"
    assert converted(line).endswith(f"each host needs\n{line}")


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("flock /run/index.lock ./index --full", "flock /run/index.lock ./index --changes"),
        ("cd /srv && /usr/bin/flock -n -E 0 index.lock ./a", "flock --timeout=2.5 'index.lock' -c ./b"),
        ("sh -c 'flock -w 10 $LOCK ./a'", "flock -x $LOCK ./b"),
        ("setlock -n index.lock ./a", "lockrun --wait --lockfile=index.lock -- ./b"),
        ("run-one ./index --full > /dev/null", "run-one ./index --full"),
    ],
)
def test_lines_that_share_a_lock_of_their_host_stay_and_say_why(one: str, other: str) -> None:
    lines = f"0 2 * * * {one}", f"*/5 * * * * {other}"
    result = converted("\n".join(lines))
    assert tuple(result.splitlines()[1::2]) == lines
    assert ["jobguard run --lock" in why for why in result.splitlines()[::2]] == [True, True]
    assert converted(result) == result


def test_a_lock_that_only_one_line_takes_is_no_obstacle() -> None:
    crontab = (
        "0 2 * * * flock -w 10 a.lock ./a && flock -w 10 a.lock ./c\n"
        "0 3 * * * flock -w 10 b.lock ./b\n"
        "# 0 4 * * * flock b.lock ./old\n"
    )
    assert converted(crontab).count("jobguard run --once") == 2
