import { Permissions_Action, type WhoAmIResponse, WhoAmIResponse_Credential } from "@malachilog/client/v1/access_pb";
import { useQuery } from "@tanstack/react-query";
import { createContext, use } from "react";
import { access } from "./client";

type Action = keyof typeof Permissions_Action;

/** Says which actions to offer. The broker decides that by the rules that it enforces. */
export class Caller {
  constructor(
    readonly me: WhoAmIResponse,
    /** The broker has not yet answered for the names of this caller. */
    readonly isPending = false,
  ) {}

  get signedIn(): boolean {
    return this.me.credential !== WhoAmIResponse_Credential.CREDENTIAL_UNSPECIFIED;
  }

  get name(): string {
    return this.me.users.join(", ") || this.me.subject;
  }

  get mustSignIn(): boolean {
    return !this.signedIn && !this.can("SEE_TOPIC") && !this.can("SEE_SCHEMAS");
  }

  can(action: Action): boolean {
    return !this.isPending && (this.me.permissions?.allowed.includes(Permissions_Action[action]) ?? false);
  }
}

export const CallerContext = createContext<Caller | undefined>(undefined);

/** Without a name, an action is allowed if it is allowed on any. That also applies if the broker does not answer. */
export function useCaller(names?: { topic?: string | undefined; group?: string; schemaSubject?: string }): Caller {
  const { me } = use(CallerContext) as Caller;
  const { data, isFetched } = useQuery({
    queryKey: ["permissions", names],
    queryFn: ({ signal }) => access.whoAmI({ ...names }, { signal }),
    enabled: names !== undefined,
    staleTime: 5000,
  });
  return new Caller(data ?? me, names !== undefined && !isFetched);
}
