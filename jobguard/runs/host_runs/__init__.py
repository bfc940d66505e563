"""Decide which of many hosts runs a job that the hosts start themselves, such as a line in each crontab.

Say that three hosts start the backup at 02:00. Each process calls `read`, and `next_step` says what it does:
write a transaction, run the job, stand by, or leave. It reads again after each write. So a lost answer does
no harm, because the process then finds its own nonce if the write had succeeded.

Such a job has keys of its own, since a beat would publish or delete what stands under schedules/ and open/:

    once/<job>                                  the job's times, and its runs that have no verdict yet
    once-hosts/<job>/holder                     the process that has the first of these runs, on its lease
    once-hosts/<job>/waiting/<nominal>/<nonce>  a process that would take that run over, on its lease

A verdict is stored under done/, as for every run. No beat recovers these runs, so the next host ends a
dead host's run.

Read records.py, situation.py and steps.py first. The other modules build the transactions.
"""

from jobguard.runs.host_runs.between_runs import record_first_missed as record_first_missed
from jobguard.runs.host_runs.between_runs import record_missed as record_missed
from jobguard.runs.host_runs.between_runs import retime as retime
from jobguard.runs.host_runs.by_operator import end_waiting as end_waiting
from jobguard.runs.host_runs.by_operator import offer_repeat as offer_repeat
from jobguard.runs.host_runs.by_operator import release as release
from jobguard.runs.host_runs.endings import HostEnding as HostEnding
from jobguard.runs.host_runs.endings import end as end
from jobguard.runs.host_runs.endings import hand_over as hand_over
from jobguard.runs.host_runs.endings import note_late_finish as note_late_finish
from jobguard.runs.host_runs.endings import note_shutdown as note_shutdown
from jobguard.runs.host_runs.endings import reclaim as reclaim
from jobguard.runs.host_runs.records import HOSTS_GRACE as HOSTS_GRACE
from jobguard.runs.host_runs.records import LOST_MAX as LOST_MAX
from jobguard.runs.host_runs.records import STOPPED_MAX as STOPPED_MAX
from jobguard.runs.host_runs.records import OnceHolder as OnceHolder
from jobguard.runs.host_runs.records import OnceJob as OnceJob
from jobguard.runs.host_runs.records import OnceRun as OnceRun
from jobguard.runs.host_runs.records import PassedOver as PassedOver
from jobguard.runs.host_runs.records import StartedBy as StartedBy
from jobguard.runs.host_runs.records import holder_key as holder_key
from jobguard.runs.host_runs.situation import Candidate as Candidate
from jobguard.runs.host_runs.situation import Situation as Situation
from jobguard.runs.host_runs.situation import read as read
from jobguard.runs.host_runs.steps import HostStep as HostStep
from jobguard.runs.host_runs.steps import Leave as Leave
from jobguard.runs.host_runs.steps import Proceed as Proceed
from jobguard.runs.host_runs.steps import Refuse as Refuse
from jobguard.runs.host_runs.steps import StandBy as StandBy
from jobguard.runs.host_runs.steps import WaitForHold as WaitForHold
from jobguard.runs.host_runs.steps import Write as Write
from jobguard.runs.host_runs.steps import next_step as next_step
from jobguard.runs.host_runs.taking import stand_by as stand_by
