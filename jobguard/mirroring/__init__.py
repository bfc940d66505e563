"""The parts of `jobguard.Mirror`. Read follower.py first."""
