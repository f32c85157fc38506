package main

import (
	"encoding/base64"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/writer"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
)

const eraseHelp = `Remove all rows of a key from a topic's table, with the files and snapshots that
hold them. The topic does not change. The command needs no broker, and can run
while sync does.

sync repeats each erasure of a topic in its table. Use this command if the topic
was deleted, or if a gap may have hidden an erasure. Without a key, it finishes
the erasures that are pending. An erase marker of a Kafka partition stays pending
until sync has read the topic to its end, or until you pass --topic-is-gone.

Exit code 7 means that the erasure is recorded but incomplete, and 8 that
pending erasures were lost, and must be repeated.`

type eraseOptions struct {
	destination
	keys, encodedKeys []string
	acceptGaps, yes   bool
	isTopicGone       bool
}

func newErase(std terminal.Streams) *cobra.Command {
	var o eraseOptions
	cmd := &cobra.Command{
		Use:   "erase TOPIC --to DIR|URL --key KEY",
		Short: "Remove a key from a table by hand",
		Long:  eraseHelp,
		Example: "  malachi-iceberg erase accounts --to lake --key anna --yes\n" +
			"  malachi-iceberg erase accounts --to lake --accept-gaps",
		Args: flags.OneArg("topic"),
		RunE: func(cmd *cobra.Command, args []string) error { return o.run(cmd, std, args[0]) },
	}
	o.addFlags(cmd)
	fl := cmd.Flags()
	fl.StringArrayVar(&o.keys, "key", nil, "`KEY` as the column _key has it; repeatable")
	fl.StringArrayVar(&o.encodedKeys, "key-base64", nil, "stored bytes of a key, in `BASE64`; repeatable")
	fl.BoolVar(
		&o.acceptGaps,
		"accept-gaps",
		false,
		"declare that the gaps so far hide no erasure, which ends their alert",
	)
	fl.BoolVar(&o.isTopicGone, "topic-is-gone", false, "declare that the table will get no more records")
	fl.BoolVarP(&o.yes, "yes", "y", false, "do not ask for confirmation")
	return cmd
}

func (o *eraseOptions) parseRequest() (writer.Request, error) {
	req := writer.Request{IsText: len(o.keys) > 0, AcceptsGaps: o.acceptGaps, IsTopicGone: o.isTopicGone}
	if len(o.keys) > 0 && len(o.encodedKeys) > 0 {
		return req, exit.Usage("--key and --key-base64 are mutually exclusive")
	}
	for _, key := range o.keys {
		req.Keys = append(req.Keys, []byte(key))
	}
	for _, text := range o.encodedKeys {
		key, err := base64.StdEncoding.DecodeString(text)
		if err != nil {
			return req, exit.Usage("--key-base64: want standard base64 with padding")
		}
		req.Keys = append(req.Keys, key)
	}
	return req, nil
}

func (o *eraseOptions) run(cmd *cobra.Command, std terminal.Streams, topic string) error {
	ctx := cmd.Context()
	req, err := o.parseRequest()
	if err != nil {
		return err
	}
	if err := o.validate(cmd); err != nil {
		return err
	}
	if len(req.Keys) > 0 {
		question := "Permanently remove " + terminal.Count(len(req.Keys), "key") + " from the table of " + topic + "?"
		if err := flags.Confirm(ctx, std, o.yes, question); err != nil {
			return err
		}
	}
	o.mustExist = true
	catalog, err := o.open(ctx)
	if err != nil {
		return err
	}
	defer o.close()
	say := newSayer(std.Err)
	table := lake.NewTable(catalog, topic)
	err = writer.EraseByHand(ctx, table, req, writer.Deps{
		Say: say, Explain: func(err error) error { return explain("", err) },
	})
	if err == nil && table.State.Erasures.Count == 0 {
		say("all requested erasures of the table %s are complete", lake.NameTable(topic))
	}
	return err
}
