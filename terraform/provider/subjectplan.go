package provider

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/formats"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
	"github.com/malachilog/malachi/storage"
)

// levels has the compatibility levels by their names in the API.
var levels = map[string]registry.Compatibility{
	"NONE":     registry.None,
	"BACKWARD": registry.Backward, "BACKWARD_TRANSITIVE": registry.Backward | registry.Transitive,
	"FORWARD": registry.Forward, "FORWARD_TRANSITIVE": registry.Forward | registry.Transitive,
	"FULL":            registry.Backward | registry.Forward,
	"FULL_TRANSITIVE": registry.Backward | registry.Forward | registry.Transitive,
}

// ModifyPlan implements resource.ResourceWithModifyPlan. Terraform calls it again during the apply,
// which checks what was unknown before.
func (s *subject) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	var now, next subjectModel
	if s.cluster == nil || req.Plan.Raw.IsNull() {
		return
	}
	resp.Diagnostics.Append(req.Plan.Get(ctx, &next)...)
	if !req.State.Raw.IsNull() {
		resp.Diagnostics.Append(req.State.Get(ctx, &now)...)
		s.cluster.markManaged("schema", now.Subject.ValueString())
	}
	if resp.Diagnostics.HasError() {
		return
	}
	_, known := next.toAPI()
	isNew := !next.Subject.Equal(now.Subject)
	// This must not depend on the references, which can be unknown until the apply.
	if !isNew && !next.Schema.IsUnknown() &&
		isSameText(now.Type.ValueString(), next.Schema.ValueString(), now.Schema.ValueString()) {
		next.Schema = now.Schema
		resp.Diagnostics.Append(resp.Plan.Set(ctx, next)...)
	}
	switch {
	case next.hasSchemaOf(now):
		next.SchemaID, next.Version = now.SchemaID, now.Version
		resp.Diagnostics.Append(resp.Plan.Set(ctx, next)...)
	case known && !next.Subject.IsUnknown() && (isNew || !next.Compatibility.IsUnknown()):
		s.checkPlan(ctx, next, isNew, &resp.Diagnostics)
	case !isNew:
		resp.Diagnostics.AddWarning(fmt.Sprintf("a part of subject %s is known after the apply, "+
			"so only the apply checks its compatibility", next.Subject), "")
	}
}

// subjectFacts is what the registry says about a planned schema.
type subjectFacts struct {
	versions []int32
	// registered is the version that has the schema already, or 0.
	registered int32
	// verdict is under the current level.
	verdict          schemaclient.Verdict
	current, planned string
}

func readFacts(ctx context.Context, r *schemaclient.Client, m subjectModel) (f subjectFacts, err error) {
	name := m.Subject.ValueString()
	draft, _ := m.toAPI()
	if f.verdict, err = r.Check(ctx, name, schemaclient.All, draft); err != nil {
		return f, err
	}
	if f.versions, err = r.ListVersions(ctx, name, false); err != nil {
		return f, unlessAbsent(err)
	}
	found, err := r.Lookup(ctx, name, draft)
	f.registered = found.Number
	if unlessAbsent(err) != nil {
		return f, err
	}
	if f.current, err = r.GetCompatibility(ctx, name, true); err != nil {
		return f, err
	}
	if f.planned = m.Compatibility.ValueString(); f.planned == "" {
		f.planned, err = r.GetCompatibility(ctx, "", true)
	}
	return f, err
}

// checkPlan fails the plan if the registry would not make the schema the subject's latest.
func (s *subject) checkPlan(ctx context.Context, m subjectModel, isNew bool, diags *diag.Diagnostics) {
	f, answered, err := callIfReachable(ctx, s.cluster, diags, "preview schema",
		atRegistry(s.cluster, func(ctx context.Context, r *schemaclient.Client) (subjectFacts, error) {
			return readFacts(ctx, r, m)
		}))
	if !answered || diags.HasError() {
		return
	}
	exists := len(f.versions) > 0
	switch {
	case err != nil:
	case isNew && exists && !s.cluster.isManaged("schema", m.Subject.ValueString()):
		diags.AddAttributeError(path.Root("subject"), errorText(m.newTakenError()), "")
	case isNew && exists: // a replacement deletes the versions first
	case f.registered != 0 && f.registered != slices.Max(f.versions):
		err = fmt.Errorf("it is version %d already, which cannot become the latest again: "+
			"delete the later versions, or change the schema", f.registered)
	case f.registered != 0:
	case f.planned != f.current:
		err = s.checkAtLevel(ctx, m, f.planned, f.versions)
	case !f.verdict.Compatible:
		err = errors.New(strings.Join(f.verdict.Messages, "; "))
	}
	if err != nil {
		diags.AddAttributeError(path.Root("schema"),
			fmt.Sprintf("subject %s cannot take this schema: %s", m.Subject, errorText(err)), "")
	}
}

// checkAtLevel checks a schema under a level that the subject does not have yet. The registry's API
// cannot do that, so this runs its code in the provider.
func (s *subject) checkAtLevel(ctx context.Context, m subjectModel, levelName string, versions []int32) error {
	source, err := s.collectSource(ctx, m)
	if err != nil {
		return err
	}
	next, err := formats.Compile(source)
	level := levels[levelName]
	if err != nil || level == registry.None {
		return err
	}
	if level&registry.Transitive == 0 {
		versions = versions[len(versions)-1:]
	}
	for _, number := range slices.Backward(versions) {
		if source, err = s.readSource(ctx, m.Subject.ValueString(), number); err != nil {
			return err
		}
		earlier, err := formats.Compile(source)
		direction := registry.Backward
		if err == nil && level&direction != 0 {
			err = next.CheckReads(earlier, new(schema.Budget))
		}
		if err == nil && level&registry.Forward != 0 {
			direction, err = registry.Forward, earlier.CheckReads(next, new(schema.Budget))
		}
		if errors.Is(err, storage.ErrInvalid) {
			err = &registry.Incompatible{Version: number, Direction: direction, Cause: err}
		}
		if err != nil {
			return fmt.Errorf("under %s, %w", levelName, err)
		}
	}
	return nil
}

// collectSource returns the planned schema with all that it refers to.
func (s *subject) collectSource(ctx context.Context, m subjectModel) (*schema.Source, error) {
	draft, _ := m.toAPI()
	source := &schema.Source{Type: schema.Type(draft.Type), Text: strings.TrimPrefix(draft.Text, "\ufeff")}
	for _, direct := range draft.References {
		target, err := s.readSource(ctx, direct.Subject, direct.Version)
		if err != nil {
			return nil, err
		}
		for _, r := range append(target.References, schema.Reference{Name: direct.Name, Text: target.Text}) {
			if !slices.Contains(source.References, r) {
				source.References = append(source.References, r)
			}
		}
	}
	return source, nil
}

func (s *subject) readSource(ctx context.Context, name string, version int32) (*schema.Source, error) {
	found, err := callWithRetry(ctx, s.cluster, callTimeout, "read schema",
		func(ctx context.Context) (*v1.GetSchemaResponse, error) {
			return s.cluster.Schemas().GetSchema(ctx,
				&v1.GetSchemaRequest{Schema: &v1.SchemaName{Subject: name, Version: version}})
		})
	source := &schema.Source{Type: schema.Type(found.GetType()), Text: found.GetText()}
	for _, r := range found.GetReferences() {
		source.References = append(source.References, schema.Reference{Name: r.GetName(), Text: r.GetText()})
	}
	return source, err
}
