// Package provider is Malachi's Terraform provider. It uses the public API, and leaves validation
// to the broker and the broker's validation functions.
//
// Terraform starts it for each plan and apply, and calls it concurrently. Only Install writes
// to the disk.
package provider

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/provider"
	"github.com/hashicorp/terraform-plugin-framework/provider/schema"
	"github.com/hashicorp/terraform-plugin-framework/providerserver"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/types"
)

// Address is the provider's name in Terraform.
const Address = "registry.terraform.io/malachilog/malachi"

// Serve runs the provider until Terraform stops the process.
func Serve(ctx context.Context, version string) error {
	return providerserver.Serve(ctx, func() provider.Provider {
		return malachi{version}
	}, providerserver.ServeOpts{Address: Address})
}

type malachi struct{ version string }

type providerModel struct {
	Server         types.String `tfsdk:"server"`
	CA             types.String `tfsdk:"tls_ca"`
	Key            types.String `tfsdk:"key"`
	KeyFile        types.String `tfsdk:"key_file"`
	AllowPlaintext types.Bool   `tfsdk:"allow_plaintext"`
}

// Metadata implements provider.Provider.
func (m malachi) Metadata(_ context.Context, _ provider.MetadataRequest, resp *provider.MetadataResponse) {
	resp.TypeName, resp.Version = "malachi", m.version
}

// Schema implements provider.Provider.
func (malachi) Schema(_ context.Context, _ provider.SchemaRequest, resp *provider.SchemaResponse) {
	resp.Schema = schema.Schema{
		Description: "Connection settings.",
		Attributes: map[string]schema.Attribute{
			"server": schema.StringAttribute{
				Optional: true, Description: "Comma-separated broker addresses, such as `http://10.0.0.1:4040`. " +
					"Defaults to `MALACHI_SERVER`, or `127.0.0.1:4040`.",
			},
			"tls_ca": schema.StringAttribute{Optional: true, Description: "PEM file with the CAs to trust. " +
				"Defaults to `MALACHI_TLS_CA`, or the system's CAs."},
			"key": schema.StringAttribute{
				Optional:  true,
				Sensitive: true,
				Description: "API key or token. Defaults to `MALACHI_KEY`. It is not stored in the state, but a saved " +
					"plan contains the configuration and variables, so prefer `key_file`.",
			},
			"key_file": schema.StringAttribute{
				Optional: true, Sensitive: true, // in case it is given the key itself
				Description: "File with an API key or token. Defaults to `MALACHI_KEY_FILE`.",
			},
			"allow_plaintext": schema.BoolAttribute{
				Optional:    true,
				Description: "Send the key without TLS beyond loopback. Defaults to `MALACHI_ALLOW_PLAINTEXT`, or false.",
			},
		},
	}
}

// Configure implements provider.Provider.
func (malachi) Configure(ctx context.Context, req provider.ConfigureRequest, resp *provider.ConfigureResponse) {
	var m providerModel
	resp.Diagnostics.Append(req.Config.Get(ctx, &m)...)
	if resp.Diagnostics.HasError() {
		return
	}
	c := &cluster{}
	if !req.Config.Raw.IsFullyKnown() {
		c.offlineReason = "a setting of the provider block is known after the apply"
	} else if attribute, err := c.open(m); err != nil {
		resp.Diagnostics.AddAttributeError(path.Root(attribute), errorText(err), "")
	}
	resp.ResourceData, resp.DataSourceData = c, c
}

// Resources implements provider.Provider.
func (malachi) Resources(context.Context) []func() resource.Resource {
	return []func() resource.Resource{
		func() resource.Resource { return &topic{} }, func() resource.Resource { return &policy{} },
		func() resource.Resource { return &group{} }, func() resource.Resource { return &user{} },
		func() resource.Resource { return &subject{} }, func() resource.Resource { return &acl{} },
	}
}

// DataSources implements provider.Provider.
func (malachi) DataSources(context.Context) []func() datasource.DataSource {
	var out []func() datasource.DataSource
	for _, l := range lists {
		out = append(out, func() datasource.DataSource { return &source{list: l} })
	}
	return out
}
