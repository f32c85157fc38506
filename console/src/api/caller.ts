import {
  AccessMode,
  type Acl,
  Acl_Operation,
  Acl_ResourceType,
  ClusterRole,
  type WhoAmIResponse,
  WhoAmIResponse_Credential,
} from "@malachilog/client/v1/access_pb";
import { createContext, use } from "react";

type Role = "view" | "operate" | "admin";
type NamedAction = "write" | "read" | "consume" | "manage" | "policy" | "subject";

const roles = { view: ClusterRole.VIEW, operate: ClusterRole.OPERATE, admin: ClusterRole.ADMIN };

function matches(pattern: string | undefined, name: string | undefined): boolean {
  if (pattern === undefined || name === undefined) return true;
  return pattern.endsWith("*") ? name.startsWith(pattern.slice(0, -1)) : pattern === name;
}

/** Writes a name as grants have it. */
function escapeName(name: string): string {
  return name.replace(/[%*,"\p{Z}\p{C}]/gu, (c) => (c === "*" ? "%2A" : encodeURIComponent(c)));
}

/** Without a name, it reports whether the ACL allows the operation on any. It ignores implied operations. */
function allows(acl: Acl, resource: Acl_ResourceType, operation: Acl_Operation, name: string | undefined): boolean {
  if (acl.resourceType !== resource || (acl.operation !== operation && acl.operation !== Acl_Operation.ALL))
    return false;
  if (name === undefined) return true;
  return acl.prefixed ? name.startsWith(acl.resourceName) : acl.resourceName === name || acl.resourceName === "*";
}

/** Decides which actions to offer. The broker enforces the grants and ACLs; this only mirrors them. */
export class Caller {
  constructor(readonly me: WhoAmIResponse) {}

  get signedIn(): boolean {
    return this.me.credential !== WhoAmIResponse_Credential.CREDENTIAL_UNSPECIFIED;
  }

  get name(): string {
    return this.me.users.join(", ") || this.me.subject;
  }

  get mustSignIn(): boolean {
    const useful: (Role | NamedAction)[] = ["view", "read", "write", "manage", "subject"];
    return !this.signedIn && !useful.some((action) => this.can(action));
  }

  /** Managing users needs an admin in every mode. */
  get isAdmin(): boolean {
    return this.me.grants?.cluster === ClusterRole.ADMIN;
  }

  get canSeePolicies(): boolean {
    return this.can("view") || this.can("manage");
  }

  get canSeeAnyGroup(): boolean {
    return this.canSeePolicies || this.can("consume");
  }

  /** Whether the caller may see a topic's segments and all of its groups. */
  canInspect(topic: string): boolean {
    return this.can("view") || this.can("manage", topic);
  }

  /** Whether the caller may manage a topic, or has the ACL for one kind of change. */
  canChangeTopic(topic: string, operation: Acl_Operation): boolean {
    return this.can("manage", topic) || this.#hasAcl(Acl_ResourceType.TOPIC, operation, topic);
  }

  canChangeGroup(topic: string, group: string): boolean {
    return this.can("manage", topic) || this.can("consume", topic, group);
  }

  /** Without a name, it reports whether the action is allowed on any. */
  can(action: Role | NamedAction, name?: string, group?: string): boolean {
    const { grants, mode } = this.me;
    if (mode !== AccessMode.ENFORCE || this.isAdmin) return true;
    if (this.#isAllowedByAcls(action, name, group)) return true;
    if (!grants) return false;
    if (action === "view" || action === "operate" || action === "admin") return grants.cluster >= roles[action];
    if (action === "subject") return grants.subject.some((pattern) => matches(pattern, name && escapeName(name)));
    return [...grants[action], ...(action === "read" ? grants.consume : [])].some((pattern) => {
      const [topics, groups] = pattern.split(/\/(.*)/s); // a group's name can have slashes
      return matches(topics, name) && matches(groups, group);
    });
  }

  #hasAcl(resource: Acl_ResourceType, operation: Acl_Operation, name: string | undefined): boolean {
    return this.me.acls.some((acl) => allows(acl, resource, operation, name));
  }

  #isAllowedByAcls(action: Role | NamedAction, name?: string, group?: string): boolean {
    if (action === "write") return this.#hasAcl(Acl_ResourceType.TOPIC, Acl_Operation.WRITE, name);
    if (action === "read") return this.#hasAcl(Acl_ResourceType.TOPIC, Acl_Operation.READ, name);
    return (
      action === "consume" &&
      this.#isAllowedByAcls("read", name) &&
      this.#hasAcl(Acl_ResourceType.GROUP, Acl_Operation.READ, group)
    );
  }
}

export const CallerContext = createContext<Caller | undefined>(undefined);

export function useCaller(): Caller {
  return use(CallerContext) as Caller;
}
