package provider

import (
	"context"
	"fmt"
	"maps"
	"math"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringdefault"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
)

// subject is the malachi_schema resource. It manages a subject's level, and the version that it has
// registered last. Its plan is in subjectplan.go.
type subject struct{ managed }

// Metadata implements resource.Resource.
func (*subject) Metadata(_ context.Context, _ resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = "malachi_schema"
}

// Schema implements resource.Resource.
func (*subject) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	resp.Schema = schema.Schema{
		Description: "A subject of the built-in schema registry. A change of the schema registers a version, and the " +
			"plan fails if that is invalid or incompatible. Destroying it soft-deletes the subject, so its records " +
			"can still be decoded. Import it by its subject.",
		Attributes: map[string]schema.Attribute{
			"subject": schema.StringAttribute{
				Required:      true,
				Validators:    []validator.String{rule(registry.CheckSubject)},
				PlanModifiers: []planmodifier.String{stringplanmodifier.RequiresReplace()},
				Description:   "Subject name, such as `orders-value`. A change replaces the subject.",
			},
			"type": schema.StringAttribute{
				Optional: true, Computed: true, Default: stringdefault.StaticString("AVRO"),
				Validators:  []validator.String{oneOf("type", "AVRO", "PROTOBUF", "JSON")},
				Description: "`AVRO` (the default), `PROTOBUF` or `JSON`.",
			},
			"schema": schema.StringAttribute{
				Required: true, Description: "Text of the schema. A change of whitespace registers no version.",
			},
			"references": schema.ListNestedAttribute{
				Optional: true,
				Description: "Schemas that this one refers to, each with the `name` that the text uses, a `subject` " +
					"and a `version`.",
				NestedObject: schema.NestedAttributeObject{Attributes: map[string]schema.Attribute{
					"name":    schema.StringAttribute{Required: true},
					"subject": schema.StringAttribute{Required: true},
					"version": schema.Int64Attribute{Required: true},
				}},
			},
			"compatibility": schema.StringAttribute{
				Optional:   true,
				Validators: []validator.String{oneOf("compatibility", slices.Sorted(maps.Keys(levels))...)},
				Description: "`NONE`, or `BACKWARD`, `FORWARD` or `FULL`, each optionally with `_TRANSITIVE`. " +
					"Defaults to the registry's level. A change applies before the schema of the same plan.",
			},
			"schema_id": schema.Int64Attribute{Computed: true, Description: "ID of the schema, which records carry."},
			"version":   schema.Int64Attribute{Computed: true, Description: "Version of the schema in the subject."},
		},
	}
}

// ValidateConfig implements resource.ResourceWithValidateConfig.
func (*subject) ValidateConfig(
	ctx context.Context, req resource.ValidateConfigRequest, resp *resource.ValidateConfigResponse,
) {
	var m subjectModel
	resp.Diagnostics.Append(req.Config.Get(ctx, &m)...)
	for _, element := range m.References.Elements() {
		v, _ := element.(types.Object).Attributes()["version"].(types.Int64)
		if n := v.ValueInt64(); !v.IsNull() && !v.IsUnknown() && (n < 1 || n > math.MaxInt32) {
			resp.Diagnostics.AddAttributeError(path.Root("references"),
				fmt.Sprintf("version %d: want the number of a version, such as malachi_schema.money.version", n), "")
		}
	}
}

// call makes idempotent calls of the registry, and reports whether they have succeeded.
func (s *subject) call(
	ctx context.Context, diags *diag.Diagnostics, op string, call func(context.Context, *schemaclient.Client) error,
) bool {
	_, err := callWithRetry(ctx, s.cluster, callTimeout, op,
		atRegistry(s.cluster, func(ctx context.Context, r *schemaclient.Client) (any, error) {
			return nil, call(ctx, r)
		}))
	if err != nil {
		diags.AddError(errorText(err), "")
	}
	return err == nil
}

func (s *subject) setLevel(ctx context.Context, m subjectModel, diags *diag.Diagnostics) bool {
	return s.call(ctx, diags, "set compatibility", func(ctx context.Context, r *schemaclient.Client) error {
		return r.SetCompatibility(ctx, m.Subject.ValueString(), m.Compatibility.ValueString())
	})
}

// register sets the ID and the version of m.
func (s *subject) register(ctx context.Context, m *subjectModel, diags *diag.Diagnostics) bool {
	draft, _ := m.toAPI()
	return s.call(ctx, diags, "register schema", func(ctx context.Context, r *schemaclient.Client) error {
		if _, err := r.Register(ctx, m.Subject.ValueString(), draft); err != nil {
			return err
		}
		v, err := r.Lookup(ctx, m.Subject.ValueString(), draft)
		m.SchemaID, m.Version = types.Int64Value(int64(v.ID)), types.Int64Value(int64(v.Number))
		return err
	})
}

// Create implements resource.Resource.
func (s *subject) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	var m subjectModel
	resp.Diagnostics.Append(req.Plan.Get(ctx, &m)...)
	if resp.Diagnostics.HasError() {
		return
	}
	var versions []int32
	s.call(ctx, &resp.Diagnostics, "list versions", func(ctx context.Context, r *schemaclient.Client) (err error) {
		versions, err = r.ListVersions(ctx, m.Subject.ValueString(), false)
		return unlessAbsent(err)
	})
	if len(versions) > 0 { // a destroy would delete what someone else has registered
		resp.Diagnostics.AddAttributeError(path.Root("subject"), errorText(m.newTakenError()), "")
	}
	if !resp.Diagnostics.HasError() && s.register(ctx, &m, &resp.Diagnostics) {
		resp.Diagnostics.Append(resp.State.Set(ctx, m)...)
		s.setLevel(ctx, m, &resp.Diagnostics)
	}
}

func (m subjectModel) newTakenError() error {
	return fmt.Errorf("subject %s already exists: import it, or choose another name", m.Subject)
}

// Read implements resource.Resource. A later version is only a warning, because registering the
// configured schema again would not make it the latest.
func (s *subject) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	var m subjectModel
	resp.Diagnostics.Append(req.State.Get(ctx, &m)...)
	if resp.Diagnostics.HasError() {
		return
	}
	var latest, own schemaclient.Version
	var level string
	name, number := m.Subject.ValueString(), int32(m.Version.ValueInt64())
	if !s.call(ctx, &resp.Diagnostics, "read schema", func(ctx context.Context, r *schemaclient.Client) (err error) {
		latest, err = r.GetVersion(ctx, name, schemaclient.Latest, false)
		own = latest
		if err == nil && number != 0 && number != latest.Number {
			own, err = r.GetVersion(ctx, name, number, false)
		}
		if err = unlessAbsent(err); err == nil && latest.ID != 0 {
			level, err = r.GetCompatibility(ctx, name, false)
		}
		return err
	}) {
		return
	}
	switch {
	case latest.ID == 0:
		resp.State.RemoveResource(ctx)
		return
	case int64(own.ID) != m.SchemaID.ValueInt64() || own.ID == 0:
		m = m.refreshedFrom(latest)
	case own.Number != latest.Number:
		resp.Diagnostics.AddWarning(fmt.Sprintf("subject %q has version %d, which is later than the configured %d: "+
			"copy its schema into the configuration, or delete it", name, latest.Number, own.Number), "")
	}
	m.Compatibility = types.StringNull()
	if level != "" {
		m.Compatibility = types.StringValue(level)
	}
	s.cluster.markManaged("schema", name)
	resp.Diagnostics.Append(resp.State.Set(ctx, m)...)
}

// Update implements resource.Resource.
func (s *subject) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	var now, next subjectModel
	resp.Diagnostics.Append(req.State.Get(ctx, &now)...)
	resp.Diagnostics.Append(req.Plan.Get(ctx, &next)...)
	if resp.Diagnostics.HasError() ||
		(!next.Compatibility.Equal(now.Compatibility) && !s.setLevel(ctx, next, &resp.Diagnostics)) {
		return
	}
	if !next.hasSchemaOf(now) && !s.register(ctx, &next, &resp.Diagnostics) {
		now.Compatibility = next.Compatibility
		next = now
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, next)...)
}

// Delete implements resource.Resource. The deletion is soft, and also removes the subject's level.
func (s *subject) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	var m subjectModel
	resp.Diagnostics.Append(req.State.Get(ctx, &m)...)
	if resp.Diagnostics.HasError() {
		return
	}
	s.call(ctx, &resp.Diagnostics, "delete subject", func(ctx context.Context, r *schemaclient.Client) error {
		_, err := r.Delete(ctx, m.Subject.ValueString(), schemaclient.All, false)
		return unlessAbsent(err)
	})
}

// ImportState implements resource.ResourceWithImportState.
func (*subject) ImportState(ctx context.Context, req resource.ImportStateRequest, resp *resource.ImportStateResponse) {
	if err := registry.CheckSubject(req.ID); err != nil {
		resp.Diagnostics.AddError(fmt.Sprintf("import %q: %s", req.ID, errorText(err)), "")
		return
	}
	resource.ImportStatePassthroughID(ctx, path.Root("subject"), req, resp)
}
