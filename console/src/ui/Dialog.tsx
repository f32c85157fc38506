import { useIsMutating, useMutation } from "@tanstack/react-query";
import { X } from "lucide-react";
import { createContext, type ReactNode, use, useEffect, useId, useRef, useState } from "react";
import { queryClient } from "../api/queries";
import { TextField } from "./elements";
import { Failure } from "./Loaded";

const DialogContext = createContext({ id: "", close: (): void => undefined });

/**
 * A modal dialog. The browser traps the focus, closes it on Escape, and restores the focus. It stays
 * open while its change is in progress: closing would cancel nothing, and lose the result.
 */
export function Dialog(props: { title: string; wide?: boolean; onClose: () => void; children: ReactNode }): ReactNode {
  const dialog = useRef<HTMLDialogElement>(null);
  const titleId = useId();
  const isBusy = useIsMutating({ mutationKey: [titleId] }) > 0;
  useEffect(() => {
    if (!dialog.current || dialog.current.open) return;
    dialog.current.showModal();
    dialog.current.querySelector<HTMLElement>("input, select, textarea")?.focus();
  }, []);
  const close = (): void => {
    dialog.current?.close();
    props.onClose(); // the close event comes later, by when the user may have opened another dialog
  };
  return (
    <dialog
      ref={dialog}
      className={props.wide ? "wide" : ""}
      aria-labelledby={titleId}
      onCancel={(event) => (isBusy ? event.preventDefault() : close())}
      onClose={() => (isBusy ? dialog.current?.showModal() : props.onClose())} // a second Escape cannot be prevented
    >
      <div className="card-head">
        <h2 id={titleId}>{props.title}</h2>
        <button className="icon" aria-label="Close" disabled={isBusy} onClick={close}>
          <X />
        </button>
      </div>
      <DialogContext value={{ id: titleId, close }}>{props.children}</DialogContext>
    </dialog>
  );
}

/** A button that opens its children in a dialog. They are remounted each time. */
export function DialogButton(props: {
  label: string;
  title?: string;
  icon?: ReactNode;
  kind?: "primary" | "danger" | "link";
  children: ReactNode;
}): ReactNode {
  const [open, setOpen] = useState(false);
  return (
    <>
      <button type="button" className={props.kind} onClick={() => setOpen(true)}>
        {props.icon} {props.label}
      </button>
      {open && (
        <Dialog title={props.title ?? props.label} onClose={() => setOpen(false)}>
          {props.children}
        </Dialog>
      )}
    </>
  );
}

/** Returns the text of a form's control, or "". */
export type Fields = (name: string) => string;

/**
 * A form in a dialog that makes one change, and then reloads all queries. It closes unless the
 * action returns something to show. With `confirm`, the user must type that name.
 */
export function ActionForm(props: {
  submit: string;
  confirm?: string | undefined;
  disabled?: boolean;
  action: (fields: Fields) => Promise<ReactNode> | Promise<void>;
  children?: ReactNode;
}): ReactNode {
  const { id, close } = use(DialogContext);
  const [typed, setTyped] = useState("");
  const change = useMutation({
    mutationKey: [id],
    mutationFn: async (data: FormData) =>
      (await props.action((name) => (data.get(name) as string | null) ?? "")) ?? null,
    onSuccess: (result) => {
      if (!result) close();
    },
    onSettled: () => void queryClient.invalidateQueries(), // a failed change may have been applied
  });
  if (change.data) {
    return (
      <div className="form">
        {change.data}
        <div className="row end">
          <button className="primary" autoFocus onClick={close}>
            Done
          </button>
        </div>
      </div>
    );
  }
  const blocked = props.disabled || change.isPending || (props.confirm !== undefined && typed.trim() !== props.confirm);
  return (
    <form
      className="form"
      onSubmit={(event) => {
        event.preventDefault();
        // A second click can come before the button is rendered as disabled.
        if (!blocked && queryClient.isMutating({ mutationKey: [id] }) === 0)
          change.mutate(new FormData(event.currentTarget));
      }}
    >
      {props.children}
      {props.confirm !== undefined && (
        <TextField
          label={`Type ${props.confirm} to confirm`}
          value={typed}
          onChange={(e) => setTyped(e.target.value)}
        />
      )}
      {change.error && <Failure error={change.error} />}
      <div className="row end">
        <button type="button" disabled={change.isPending} onClick={close}>
          Cancel
        </button>
        <button className={props.confirm === undefined ? "primary" : "danger solid"} disabled={blocked}>
          {change.isPending ? "Working…" : props.submit}
        </button>
      </div>
    </form>
  );
}
