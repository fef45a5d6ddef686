"""The callers: those of `tokens.csv`, a service account, a bootstrap token, anonymous, and whoever they impersonate."""

import csv
from dataclasses import dataclass
from pathlib import Path

ACCOUNT_NAMESPACE = "robots"
ACCOUNT_NAME = "robot"
ACCOUNT_PREFIX = "system:serviceaccount:"
#: Each server issues its own token, and puts it in the place of this.
ACCOUNT_TOKEN = "@(token)"
BOOTSTRAP_ID = "caller"
BOOTSTRAP_SECRET = "0123456789abcdef"
AUTHENTICATED = "system:authenticated"


@dataclass(frozen=True)
class User:
    name: str
    groups: tuple[str, ...]

    @property
    def node_name(self) -> str:
        """Empty unless the user is a node."""
        is_node = "system:nodes" in self.groups and self.name.startswith("system:node:")
        return self.name.removeprefix("system:node:") if is_node else ""


@dataclass(frozen=True)
class Caller:
    #: Such as `user` or `node`, for signatures and counts.
    category: str
    token: str
    user: User
    #: The content of the impersonation headers.
    impersonates: User | None = None

    def headers(self) -> list[tuple[str, str]]:
        headers = [("Authorization", f"Bearer {self.token}")] if self.token else []
        if self.impersonates:
            headers.append(("Impersonate-User", self.impersonates.name))
            headers += [("Impersonate-Group", group) for group in self.impersonates.groups]
        return headers

    @property
    def effective_user(self) -> User:
        if not self.impersonates:
            return self.user

        name, groups = self.impersonates.name, self.impersonates.groups
        if name.startswith(ACCOUNT_PREFIX) and not groups:
            groups = account_groups(name.split(":")[2])
        is_anonymous = name == "system:anonymous" or "system:unauthenticated" in groups
        return User(name, (*groups, "system:unauthenticated" if is_anonymous else AUTHENTICATED))


def account_groups(namespace: str) -> tuple[str, ...]:
    return "system:serviceaccounts", f"system:serviceaccounts:{namespace}"


def read_token_file() -> dict[str, Caller]:
    """The callers by token. The first word of a token is its category."""
    rows = csv.reader((Path(__file__).parent / "tokens.csv").read_text().splitlines())
    return {
        token: Caller(token.split("-")[0], token, User(name, (*groups.split(","), AUTHENTICATED)))
        for token, name, _, groups in rows
    }


BY_TOKEN = read_token_file()
ADMIN = BY_TOKEN["admin"]
DEPUTY = BY_TOKEN["user-deputy"]
ANONYMOUS = Caller("anonymous", "", User("system:anonymous", ("system:unauthenticated",)))
ROBOT = Caller(
    "account",
    ACCOUNT_TOKEN,
    User(f"{ACCOUNT_PREFIX}{ACCOUNT_NAMESPACE}:{ACCOUNT_NAME}", (*account_groups(ACCOUNT_NAMESPACE), AUTHENTICATED)),
)
BOOTSTRAPPER = Caller(
    "bootstrap",
    f"{BOOTSTRAP_ID}.{BOOTSTRAP_SECRET}",
    User(f"system:bootstrap:{BOOTSTRAP_ID}", ("system:bootstrappers", AUTHENTICATED)),
)
CALLERS = [*BY_TOKEN.values(), ANONYMOUS, ROBOT, BOOTSTRAPPER]
NODES = [caller for caller in CALLERS if caller.category == "node"]
#: Those who get generated roles. The other nodes have only what the Node authorizer gives them.
GRANTEES = [ANONYMOUS, ROBOT, BOOTSTRAPPER] + [
    BY_TOKEN[token] for token in ("user-ann", "user-bob", "user-odd", "node-two", "network")
]
