"""What a project's own tests may do. None of it must reach a real job."""

from django.contrib.auth.models import User
from django.core.management import CommandError, call_command
from django.test import TestCase

import jobguard
from jobguard import schedules


class Tests(TestCase):
    def test_code_finds_no_real_job(self) -> None:
        with self.assertRaisesMessage(jobguard.errors.JobguardError, "no job 'digest' is planned"):
            schedules.trigger(jobguard.client(), "digest", actor=schedules.Actor("a test", "code"))

    def test_a_command_finds_no_real_job(self) -> None:
        with self.assertRaisesMessage(CommandError, "exited with 3"):
            call_command("jobguard", "trigger", "digest", "--reason", "a test")

    def test_the_pages_are_off(self) -> None:
        self.client.force_login(User.objects.create_superuser("root"))
        assert self.client.get("/ops/jobs/").status_code == 404
