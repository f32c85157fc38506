import { AccessService } from "@malachilog/client";
import { WhoAmIResponse_Credential } from "@malachilog/client/v1/access_pb";
import { useMutation } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { useCaller } from "../api/caller";
import { createClient } from "../api/client";
import { startSignIn } from "../api/oidc";
import { signIn, signOutReason } from "../api/session";
import { visible } from "../lib/format";
import { Card, Logo, Notice, TextField } from "../ui/elements";
import { Failure } from "../ui/Loaded";

/** Trades a key for a token, so that the browser never stores the key. */
async function signInWith(credential: string): Promise<void> {
  const service = createClient(credential, 20_000).service(AccessService);
  const isKey = (await service.whoAmI({})).credential === WhoAmIResponse_Credential.KEY;
  const request = { allGrants: true, subject: "console", lifetime: { seconds: 12n * 3600n } };
  signIn({ token: isKey ? (await service.createToken(request)).token : credential });
}

export function SignIn(): ReactNode {
  return (
    <main className="centered">
      <title>Sign in · Malachi</title>
      <Logo />
      <h1>Sign in</h1>
      <Card>
        <SignInForm />
      </Card>
    </main>
  );
}

export function SignInForm(): ReactNode {
  const { oidc } = useCaller().me;
  const attempt = useMutation({ mutationFn: (start: () => Promise<void>) => start(), gcTime: 0 });
  return (
    <form
      className="form"
      onSubmit={(event) => {
        event.preventDefault();
        const credential = (new FormData(event.currentTarget).get("key") as string).trim();
        attempt.mutate(() => signInWith(credential));
      }}
    >
      {signOutReason && attempt.isIdle && <Notice tone="warn">{visible(signOutReason)}</Notice>}
      {!isSecureContext && (
        <Notice tone="warn">This page does not use HTTPS, so your key would be sent unencrypted.</Notice>
      )}
      {oidc?.clientId && (
        <button
          type="button"
          className="primary"
          disabled={attempt.isPending}
          onClick={() => attempt.mutate(() => startSignIn(oidc))}
        >
          Sign in with {new URL(oidc.issuer).host}
        </button>
      )}
      <TextField
        label="API key"
        name="key"
        type="password"
        required
        placeholder="mlk_…"
        hint="This tab keeps only a token, for at most 12 hours."
      />
      {attempt.error && <Failure error={attempt.error} />}
      <button className={oidc?.clientId ? "" : "primary"} disabled={attempt.isPending}>
        Sign in with a key
      </button>
    </form>
  );
}
