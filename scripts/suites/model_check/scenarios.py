"""The bounds of each search. The first comment of each model explains them."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Scenario:
    """Bounds within which the model must be safe, each goal must be reached, and each mutant must be unsafe."""

    model: str
    name: str
    bounds: dict[str, int]
    goals: str = ""
    mutants: str = ""


def bounds(old: str, new: str, **others: int | str) -> dict[str, int]:
    """A string is a set of members: a digit for each data member, and W for the witness."""
    members = len(set(old + new) - {"W"})
    values: dict[str, int | str] = {"members": members, "old": old, "new": new or old, "twins": "", **others}
    return {
        name.upper(): value if isinstance(value, int) else sum(1 << (members if n == "W" else int(n)) for n in value)
        for name, value in values.items()
    }


def witness(old: str, new: str = "", **others: int | str) -> dict[str, int]:
    return {"LEASES": 0, "AWAY": 0, "R_SITE": 0, "R_ANY": 0, "EARLY_VOTE": 0, "FLOORS": 0, "FENCE": 0} | bounds(old, new, **others)


def reads(old: str, new: str = "", **others: int | str) -> dict[str, int]:
    return {"EARLY": 1, "TRANSFER": 1, "REVOKE": 1} | bounds(old, new, **others)


SCENARIOS = [
    Scenario(
        "witness", "1+1", witness("01W", ballots=3, writes=2),
        goals="witness_commit failover two_leaders_in_a_term late_engagement release_by_successor crash_loses_entries",
        mutants="""unconditional_write objects_deleted empty_series_votes ignores_later_vote compares_terms
            read_settles_write retries_abandoned_write counts_before_response inherits_engagement acks_before_own_flush
            votes_outside_r vote_clears_r reuses_witness_vote counts_while_releasing releases_at_old_entry
            pre_vote_suffices earlier_ballot_suffices""",
    ),
    Scenario(
        "witness", "1+1-leases", witness("01W", ballots=3, writes=1, leases=1, r_any=1),
        goals="witness_lease",
        mutants="asks_during_promise releases_during_promise",
    ),
    Scenario("witness", "1+1-replace", witness("01W", "02W", ballots=2, writes=1), mutants="rejoined_member_in_r"),
    Scenario(
        "witness", "1+1-replace-lost-site", witness("01W", "02W", ballots=2, writes=2, away="1"),
        goals="replacement release_after_replacement",
        mutants="no_floor",
    ),
    Scenario("witness", "1+1-early-vote", witness("01W", ballots=3, writes=1, leases=1, early_vote=1), goals="early_vote"),
    Scenario("witness", "1+1-replace-early-vote", witness("01W", "02W", ballots=2, writes=0, early_vote=1)),
    Scenario("witness", "2+2-early-vote", witness("0123W", ballots=2, writes=1, twins="23", early_vote=1), goals="early_vote"),
    Scenario("witness", "1+1-to-1", witness("01W", "0W", ballots=2, writes=1, early_vote=1)),
    Scenario("witness", "1+1-replace-leases", witness("01W", "02W", ballots=2, writes=0, leases=1)),
    Scenario("witness", "1+1-replace-leader", witness("01W", "12W", ballots=2, writes=0)),
    Scenario("witness", "1+1-add-member", witness("01W", "012W", ballots=2, writes=0)),
    Scenario("witness", "1+1-remove-member", witness("012W", "02W", ballots=2, writes=0)),
    Scenario("witness", "1+1-add-witness", witness("01", "01W", ballots=2, writes=1, leases=1)),
    Scenario("witness", "1+1-remove-witness", witness("01W", "01", ballots=2, writes=1, leases=1)),
    Scenario(
        "witness", "2+2", witness("0123W", ballots=2, writes=1, twins="23"),
        goals="witness_commit failover change_of_r elected_outside_r",
        mutants="""engages_before_flush counts_while_changing_r acks_without_all_of_r confirms_without_r
            any_voter_suffices earlier_r_suffices""",
    ),
    Scenario(
        "witness", "2+2-leases", witness("0123W", ballots=2, writes=0, leases=1, twins="23"),
        mutants="promises_without_r changes_r_during_promise promiser_suffices",
    ),
    Scenario("witness", "2+2-replace", witness("0123W", "0124W", ballots=2, writes=0, r_site=1)),
    Scenario("witness", "2+2-replace-any-r", witness("0123W", "0124W", ballots=1, writes=1)),
    Scenario("witness", "2+2-replace-site", witness("0123W", "0145W", ballots=1, writes=1, r_site=1)),
    Scenario(
        "witness", "2+2-replace-lost-site", witness("0123W", "0145W", ballots=2, writes=0, away="23", twins="5"),
        goals="replacement release_after_replacement",
        mutants="no_floor",
    ),
    Scenario(
        "witness", "1+1-fence", witness("01W", ballots=3, writes=1, early_vote=1, fence="1"),
        goals="commit_before_fence_is_read fence_deposes_leader",
        mutants="fence_keeps_vote fence_only_votes",
    ),
    Scenario("witness", "2+2-fence", witness("0123W", ballots=2, writes=0, twins="3", early_vote=1, fence="23")),
    Scenario(
        "witness", "1+1-floors", witness("01W", ballots=3, writes=1, floors=1),
        goals="floor_raised_while_engaged",
        mutants="floor_beyond_r",
    ),
    Scenario("witness", "2+2-floors", witness("0123W", ballots=2, writes=1, twins="3", r_site=1, floors=1)),
    Scenario("witness", "1+1-replace-floors", witness("01W", "02W", ballots=2, writes=0, floors=1)),
    Scenario(
        "local_reads", "3", reads("012", ballots=2, writes=1, readers="2"),
        goals="""local_read read_of_early_commit read_after_failover read_after_transfer ack_withheld
            commit_after_expiry revocation""",
        mutants="""checks_before_recording index_before_recording grants_commit_index grants_flushed_index
            grant_outlasts_lease withholds_last_ack_only drops_slow_reader leader_resumes_after_restart
            early_commit_ignores_readers readers_named_before_append early_commit_without_notice
            forgets_grants_at_step_down ignores_grant_index ignores_received_entries checks_another_grant
            transfers_during_grant accepts_grant_after_revocation late_revocation_response""",
    ),
    Scenario("local_reads", "3-two-writes", reads("012", ballots=2, writes=2, readers="02")),
    Scenario(
        "local_reads", "3-late-transfer", reads("012", ballots=3, writes=1, readers="02", early=0, revoke=0),
        mutants="grants_before_own_commit",
    ),
    Scenario("local_reads", "5", reads("01234", ballots=1, writes=2, readers="4")),
    Scenario(
        "local_reads", "3-replace", reads("012", "013", ballots=2, writes=0, readers="23", transfer=0, revoke=0),
        goals="read_after_change",
    ),
    Scenario(
        "local_reads", "3-to-1", reads("012", "1", ballots=2, writes=1, readers="2", transfer=0),
        mutants="sole_voter_grants removed_leader_grants grants_in_joint_membership changes_during_grant",
    ),
    Scenario(
        "local_reads", "1+1", reads("01W", ballots=2, writes=2, readers="01"),
        mutants="witness_ack_not_withheld",
    ),
    Scenario(
        "grant_clocks", "drift", {},
        goals="grant_on_long_promise",
        mutants="""reader_has_no_margin counts_from_response reader_clock_stops grants_whole_lease
            promise_length_not_persisted promise_shortened""",
    ),
]
